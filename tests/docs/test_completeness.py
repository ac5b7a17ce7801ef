"""Nothing public is missing from the documentation."""

from __future__ import annotations

import importlib
import re

import pytest

from kvserver.errors import TROUBLESHOOTING
from tests.docs.guides.reader import DOCS
from tests.tools.messages import mismatched, unexplained
from tests.tools.pages import REFERENCE, ROOT, documented, pages


@pytest.mark.parametrize("package", ["recipes", "recipes.testing"])
def test_api_reference_documents_every_public_class_and_function(package: str) -> None:
    module = importlib.import_module(package)
    exported = {f"{package}.{name}" for name in module.__all__ if callable(getattr(module, name))}
    missing = exported.difference(*map(documented, REFERENCE.glob("*.md")))
    assert not missing, "add an autoclass or autofunction directive to docs/reference, and run 'make pages'"


@pytest.mark.slow
def test_every_error_message_has_a_documented_fix() -> None:
    missing = unexplained()
    assert not missing, "add them to docs/reference/_fixes.yml, and run 'make pages':\n" + "\n".join(missing)


@pytest.mark.slow
def test_each_message_prefix_in_the_troubleshooting_docs_matches_exactly_one_error_message() -> None:
    assert not mismatched(), "correct or lengthen these lines of docs/reference/_fixes.yml"


@pytest.mark.parametrize("text", ["etcdserver: no leader", "SessionLostError", "cannot write the write-ahead log"])
def test_troubleshooting_page_named_in_error_messages_lists_the_common_errors(text: str) -> None:
    assert text in (DOCS.parent / TROUBLESHOOTING).read_text()


def test_old_troubleshooting_page_links_to_the_current_error_message_reference() -> None:
    assert f"]({TROUBLESHOOTING.removeprefix('docs/')})" in (DOCS / "troubleshooting.md").read_text()


def test_site_lists_every_example_program() -> None:
    listed = re.findall(r"`(?:examples/)?([\w/]+\.py)`", (DOCS / "examples/index.md").read_text())
    examples = ROOT / "examples"
    programs = [*examples.glob("[!_]*.py"), *examples.glob("service/[!_]*.py")]
    assert {path.relative_to(examples).as_posix() for path in programs}.difference(listed) == {"running.py"}


def test_no_page_links_to_a_python_file() -> None:
    """The site would offer it as a download. Link to the page that displays it."""
    assert not [page.name for page in pages() if re.search(r"\]\([^():]+\.py\)", page.read_text())]
