"""How two texts differ, line by line. Pure."""

from __future__ import annotations

import difflib
from dataclasses import dataclass
from typing import Literal, TypeAlias

from recipes.console.values import Shown, show

Sign: TypeAlias = Literal["+", "-", " ", "…"]

CONTEXT_LINES = 3
LINES_MAX = 5000
"""Texts with more lines would take too long to compare."""


@dataclass(frozen=True, slots=True)
class Line:
    """A line of a comparison.

    Attributes:
        sign: ``+`` for a new one, ``-`` for one that is gone, a space for one that stayed, ``…`` where some are left
            out.
        text: The line.
    """

    sign: Sign
    text: str


def compare(old: str, new: str) -> list[Line]:
    """Return what differs, with a few lines around it; empty when nothing does.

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
    return found or [Line("…", "only the line ends differ")]


def compare_values(old: bytes | None, new: bytes | None, key: bytes = b"") -> list[Line]:
    """Return how two values of a key differ, as they are shown; None stands for no value."""
    before, after = (Shown("nothing", "") if value is None else show(value, key) for value in (old, new))
    lines = compare(before.text, after.text)
    if lines or old == new:
        return lines
    return [Line("…", "the same, written differently: spaces, line ends, or the order of bytes")]
