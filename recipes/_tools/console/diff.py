"""Line-based diffs. No I/O."""

from __future__ import annotations

import difflib
from dataclasses import dataclass
from typing import Literal, TypeAlias

from recipes._tools.console.values import FormattedValue, show

Sign: TypeAlias = Literal["+", "-", " ", "…"]

CONTEXT_LINES = 3
LINES_MAX = 5000
"""Longer texts are too slow to diff."""


@dataclass(frozen=True, slots=True)
class Line:
    """A line of a diff.

    Attributes:
        sign: ``+`` for added, ``-`` for removed, a space for unchanged, ``…`` for omitted lines.
        text: The line.
    """

    sign: Sign
    text: str


def compare(old: str, new: str) -> list[Line]:
    """Return a diff with context lines, or an empty list if the texts are equal.

    >>> [line.sign + line.text for line in compare("a\\nb\\nc", "a\\nB\\nc")]
    [' a', '-b', '+B', ' c']
    """
    before, after = old.splitlines(), new.splitlines()
    if old == new:
        return []
    if len(before) + len(after) > LINES_MAX:
        return [Line("…", f"too long to compare line by line: {len(before)} and {len(after)} lines")]
    found: list[Line] = []
    for group in difflib.SequenceMatcher(None, before, after, autojunk=False).get_grouped_opcodes(CONTEXT_LINES):
        if found or group[0][1]:
            found.append(Line("…", ""))
        for kind, first, last, new_first, new_last in group:
            if kind == "equal":
                found += [Line(" ", text) for text in before[first:last]]
                continue
            found += [Line("-", text) for text in before[first:last]]
            found += [Line("+", text) for text in after[new_first:new_last]]
    return found or [Line("…", "only the line endings differ")]


def compare_values(old: bytes | None, new: bytes | None, key: bytes = b"") -> list[Line]:
    """Return the diff of two formatted values of a key. None means that the key did not exist."""
    before, after = (FormattedValue("nothing", "") if value is None else show(value, key) for value in (old, new))
    lines = compare(before.text, after.text)
    if lines or old == new:
        return lines
    return [Line("…", "only whitespace, line endings or byte order differ")]
