"""Records the names in a release's manual, with their parameters. Run this module after ``make docs``.

Run it with the code that is about to be released, and never to make a failing test pass: the list is a promise.
"""

from __future__ import annotations

import inspect
import json
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name

from kvserver import __version__
from tests.compatibility.released.checkout import ROOT

NAMES_WITHOUT_ENTRY = (
    "kvserver.config.Config",
    "recipes.integrations.celery.Scheduler",
    "recipes.integrations.django.TaskBackend",
    "recipes.integrations.httpx2.AsyncTransport",
    "recipes.integrations.httpx2.Transport",
)
"""The names that the manual shows in its text, but that have no entry in the API reference."""

Parameter = list[str]
"""A parameter's name, its kind and, if it has one, its default as text."""

Surface = dict[str, list[Parameter] | None]
"""The parameters of each dotted name, without ``self``. They are None for what programs do not call."""


def surface_file(version: str) -> Path:
    return Path(__file__).with_name(f"surface-{version}.json")


def exists(name: str) -> bool:
    try:
        resolve_name(name)
    except (AttributeError, ImportError):
        return False
    return True


def parameters(function: object) -> list[Parameter] | None:
    """Return a callable's parameters, or None if it has no signature."""
    try:
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    return [[one.name, one.kind.name, *_default_of(one)] for one in found if one.name != "self"]


def _default_of(parameter: inspect.Parameter) -> list[str]:
    if parameter.default is parameter.empty:
        return []
    # The text of an error's message may change in any release.
    if parameter.name == "message":
        return ["a message"]
    return [re.sub(r" at 0x\w+", "", repr(parameter.default))]


def reference_entries(inventory: Path) -> Iterator[str]:
    """Yield the Python names in a Sphinx inventory, except the hidden ones under which they are defined."""
    *_, compressed = inventory.read_bytes().split(b"\n", 4)
    for line in zlib.decompress(compressed).decode().splitlines():
        if entry := re.match(r"(\S+) py:\w+ \d", line):
            yield entry[1]


def spellings(name: str) -> set[str]:
    """Return a name, and the names under which ``recipes`` and ``recipes.sync`` export the same thing."""
    is_module = exists(name) and inspect.ismodule(resolve_name(name))
    if is_module or name.startswith(("recipes.integrations.", "recipes.testing.")):
        return {name}
    exported = re.sub(r"^recipes(\.[a-z_]+)*\.", "", name)
    return {name, f"recipes.{exported}", f"recipes.sync.{exported}"}


def surface(docs: Path, inventory: Path) -> Surface:
    """Return the names that a manual shows. The attributes that only instances have cannot be looked up."""
    manual = "\n".join(page.read_text() for page in docs.rglob("*.md"))
    hidden_constructors = re.findall(r"auto(?:class|exception):: (\S+)\(\)", manual)
    private = set().union(*map(spellings, hidden_constructors))
    shown = set().union(*map(spellings, reference_entries(inventory)), NAMES_WITHOUT_ENTRY)
    return {name: None if name in private else parameters(resolve_name(name)) for name in sorted(shown) if exists(name)}


def as_json(found: Surface) -> str:
    """Return a surface as JSON with one line for each name."""
    lines = ",\n".join(f" {json.dumps(name)}: {json.dumps(value)}" for name, value in found.items())
    return f"{{\n{lines}\n}}\n"


if __name__ == "__main__":
    recorded = as_json(surface(ROOT / "docs", ROOT / "docs/_build/html/objects.inv"))
    with surface_file(__version__).open("x") as file:
        file.write(recorded)
