"""The names in the last release's manual still work, except for the breaks that the changelog lists."""

from __future__ import annotations

import json
import re
from fnmatch import fnmatchcase
from pkgutil import resolve_name

import pytest

from tests.compatibility.released.checkout import LATEST_VERSION, ROOT
from tests.compatibility.released.surface import (
    NAMES_WITHOUT_ENTRY,
    Parameter,
    Surface,
    exists,
    parameters,
    surface_file,
)

pytestmark = pytest.mark.slow

POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")


def broken_parameters(before: list[Parameter], after: list[Parameter]) -> dict[str, str]:
    """Return the changes that would affect a caller of ``before``, by the parameter's name."""
    by_name = {name: (kind, default) for name, kind, *default in after}
    places = [name for name, kind, *_ in after if kind in POSITIONAL]
    faults = {}
    for place, (name, kind, *default) in enumerate(before):
        kind_after, default_after = by_name.pop(name, (None, None))
        if kind_after is None:
            faults[name] = "is gone"
        elif kind_after != kind and (kind, kind_after) != ("KEYWORD_ONLY", "POSITIONAL_OR_KEYWORD"):
            faults[name] = f"was {kind}, and is now {kind_after}"
        elif default and default_after != default:
            faults[name] = f"had the default {default}, and now has {default_after}"
        elif kind in POSITIONAL and places.index(name) != place:
            faults[name] = "has another position"
    for name, (kind, default) in by_name.items():
        if not default and not kind.startswith("VAR_"):
            faults[name] = "is new and required"
    return faults


def breaks(promised: Surface) -> dict[str, str]:
    """Return what has changed, under keys such as ``recipes.Lock.release`` and ``recipes.Lock.acquire(timeout)``."""
    faults = {}
    for name, before in promised.items():
        if not exists(name):
            faults[name] = "is gone"
        elif before is not None:
            broken = broken_parameters(before, parameters(resolve_name(name)) or [])
            faults |= {f"{name}({parameter})": fault for parameter, fault in broken.items()}
    return faults


def listed_breaks() -> list[str]:
    """Return the patterns in the comments ``<!-- breaks: ... -->`` beside the changelog's upgrade steps."""
    since_release = (ROOT / "CHANGELOG.md").read_text().partition(f"## [{LATEST_VERSION}]")[0]
    return " ".join(re.findall(r"<!-- breaks: (.*?) -->", since_release)).split()


def test_changelog_lists_exactly_the_breaks_of_the_last_releases_documented_api() -> None:
    found = breaks(json.loads(surface_file(LATEST_VERSION).read_text()))
    patterns = listed_breaks()
    unlisted = {name: fault for name, fault in found.items() if not any(fnmatchcase(name, one) for one in patterns)}
    assert not unlisted
    unused = [one for one in patterns if not any(fnmatchcase(name, one) for name in found)]
    assert not unused


def test_every_documented_name_of_an_integration_is_recorded_for_the_next_release() -> None:
    manual = "\n".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    mentioned = {".".join(one) for one in re.findall(r"(recipes\.integrations(?:\.[a-z]\w*)+)[.:]([A-Z]\w+)", manual)}
    entries = set(re.findall(r"autoclass:: ([\w.]+)", manual))
    assert "recipes.integrations.celery.Scheduler" in mentioned
    assert mentioned <= entries.union(NAMES_WITHOUT_ENTRY)


def test_missing_name_is_a_break_but_a_private_constructor_is_not_compared() -> None:
    assert breaks({"recipes.Lock.unlock": [], "recipes.Job": None}) == {"recipes.Lock.unlock": "is gone"}


NAME = ["name", "POSITIONAL_OR_KEYWORD"]
TTL = ["ttl", "KEYWORD_ONLY", "10"]


@pytest.mark.parametrize(
    ("after", "faults"),
    [
        ([NAME, TTL], {}),
        ([NAME, TTL, ["more", "KEYWORD_ONLY", "0"]], {}),
        ([NAME], {"ttl": "is gone"}),
        ([NAME, ["ttl", "KEYWORD_ONLY", "5"]], {"ttl": "had the default ['10'], and now has ['5']"}),
        ([NAME, TTL, ["x", "KEYWORD_ONLY"]], {"x": "is new and required"}),
        ([["x", "POSITIONAL_OR_KEYWORD", "0"], NAME, TTL], {"name": "has another position"}),
        ([["name", "KEYWORD_ONLY"], TTL], {"name": "was POSITIONAL_OR_KEYWORD, and is now KEYWORD_ONLY"}),
    ],
)
def test_signature_comparison_detects_breaking_changes(after: list[Parameter], faults: dict[str, str]) -> None:
    assert broken_parameters([NAME, TTL], after) == faults
