"""Nothing public is missing from the documentation."""

from __future__ import annotations

import importlib
import pkgutil

import pytest

import examples
from tests.docs.messages import outdated, unexplained
from tests.docs.pages import described
from tests.docs.test_tutorials import DOCS


@pytest.mark.parametrize("package", ["recipes", "recipes.testing"])
def test_the_reference_has_every_public_name(package: str) -> None:
    module = importlib.import_module(package)
    exported = [getattr(module, name) for name in module.__all__]
    missing = {f"{each.__module__}.{each.__qualname__}" for each in exported if callable(each)} - set(described())
    assert not missing, "add them to docs/reference"


@pytest.mark.slow
def test_troubleshooting_explains_every_message() -> None:
    missing = unexplained()
    assert not missing, "quote them in full in docs/troubleshooting.md:\n" + "\n".join(missing)


@pytest.mark.slow
def test_troubleshooting_quotes_only_whole_messages() -> None:
    assert not outdated()


def test_the_examples_page_has_every_example() -> None:
    page = (DOCS / "examples.md").read_text()
    names = {each.name for each in pkgutil.iter_modules(examples.__path__)} - {"running", "demo"}
    assert not {name for name in names if f"examples/{name}" not in page and f"examples.{name}" not in page}
