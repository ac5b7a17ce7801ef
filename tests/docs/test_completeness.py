"""Nothing public is missing from the documentation."""

from __future__ import annotations

import importlib
import pkgutil

import pytest

import examples
from kvserver.errors import TROUBLESHOOTING
from tests.docs.messages import mismatched, unexplained
from tests.docs.pages import REFERENCE, documented
from tests.docs.test_tutorials import DOCS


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


def test_index_page_mentions_every_example_program() -> None:
    page = (DOCS / "index.md").read_text()
    names = {each.name for each in pkgutil.iter_modules(examples.__path__)} - {"running", "demo"}
    assert not {name for name in names if f"examples/{name}" not in page and f"examples.{name}" not in page}
