"""Line-based diffs. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from recipes.config.documents.alignment import common_ends, hunks
from recipes.ctl.console.formatting import many
from recipes.ctl.console.values import full_text, hexadecimal
from recipes.ctl.inventory.summaries import as_text

Sign: TypeAlias = Literal["+", "-", " ", "…"]

LINES_MAX = 10_000
"""A diff is cut off after this many lines, and ends with the number of omitted lines."""

LINE_CHARS_MAX = 1000
CONTEXT_CHARS = 60
"""For a line longer than ``LINE_CHARS_MAX``, the diff shows only the changed part and this much context."""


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
    if old == new:
        return []
    found = list(_lines(_split(old), _split(new)))
    if len(found) > LINES_MAX:
        found[LINES_MAX:] = [Line("…", f"and {many(len(found) - LINES_MAX, 'more line')}")]
    return found or [Line("…", "only the line endings differ")]


def _split(text: str) -> list[str]:
    lines = re.split(r"\r?\n", text)
    return lines if lines[-1] else lines[:-1]


def _lines(before: Sequence[str], after: Sequence[str]) -> Iterator[Line]:
    place = 0
    for hunk in hunks(before, after):
        if hunk.old.start > place:
            yield Line("…", "")
        place = hunk.old.start
        for gone, come in hunk.changes:
            yield from _context(before[place : gone.start])
            removed = [before[index] for index in gone]
            added = [after[index] for index in come]
            for index in range(min(len(removed), len(added))):
                removed[index], added[index] = _changed_parts(removed[index], added[index])
            yield from (Line("-", text) for text in removed)
            yield from (Line("+", text) for text in added)
            place = gone.stop
        yield from _context(before[place : hunk.old.stop])
        place = hunk.old.stop


def _context(texts: Sequence[str]) -> Iterator[Line]:
    return (Line(" ", text if len(text) <= LINE_CHARS_MAX else f"{text[:CONTEXT_CHARS]}…") for text in texts)


def _changed_parts(old: str, new: str) -> tuple[str, str]:
    """Return the old and the new version of a line. If they are long, shorten their common prefix and suffix."""
    if max(len(old), len(new)) <= LINE_CHARS_MAX:
        return old, new
    head, tail = (max(0, shared - CONTEXT_CHARS) for shared in common_ends(old, new))
    opening, closing = "…" if head else "", "…" if tail else ""
    return opening + old[head : len(old) - tail] + closing, opening + new[head : len(new) - tail] + closing


def compare_values(old: bytes | None, new: bytes | None) -> list[Line]:
    """Return the diff of two values of a key, where None means that the key is absent.

    The values are pretty-printed first, unless they differ only in their formatting.
    """
    before, after = old or b"", new or b""
    if before == after:
        return []
    return compare(full_text(before), full_text(after)) or compare(_unformatted(before), _unformatted(after))


def _unformatted(value: bytes) -> str:
    text = as_text(value)
    return hexadecimal(value) if text is None else text
