"""Every example in a docstring runs. Modules are found by their text, so a new one needs no registration."""

from __future__ import annotations

import doctest
import re
from importlib import import_module
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
PROMPT = re.compile(r"^\s*>>> ", re.MULTILINE)

PROMPTS = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): count
    for package in ("kvserver", "recipes", "examples", "tests")
    for path in sorted((ROOT / package).rglob("*.py"))
    if (count := len(PROMPT.findall(path.read_text(encoding="utf-8"))))
}
"""The number of examples in each module that has any."""


@pytest.mark.parametrize("module", PROMPTS)
def test_every_docstring_example_passes_as_a_doctest(module: str) -> None:
    results = doctest.testmod(import_module(module), verbose=False)
    assert not results.failed
    assert results.attempted == PROMPTS[module], "an example is skipped, or is where doctest does not look"
