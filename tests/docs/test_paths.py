"""The files that the documentation names exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PLACES = [ROOT, ROOT / "kvserver", ROOT / "recipes"]
SOURCES = ("kvserver", "recipes", "examples", "tests")
NAMED = re.compile(r"(?<![\w/.<*-])((?:\w+/)*\w+\.py|(?:\w+/)+)(?![\w<*])")


def exists(name: str) -> bool:
    """Tell whether a path is one of the project's; a bare name may be that of a file anywhere."""
    if "/" in name:
        return any((place / name).exists() for place in PLACES)
    return any(next((ROOT / source).rglob(name), None) for source in SOURCES)


@pytest.mark.parametrize("page", ["docs/architecture.md", "docs/contributing.md"])
def test_every_file_path_mentioned_in_the_docs_exists(page: str) -> None:
    named = set(NAMED.findall((ROOT / page).read_text()))
    assert named
    assert not {name for name in named if not exists(name)}
