"""Formats the diff between two sets of keys: ``+`` added, ``-`` removed, ``~`` changed."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from recipes.config.documents.alignment import common_ends, differences
from recipes.ctl.core.gotext import quote

SHOWN_BYTES = 100
SHOWN_LINES = 20


def key_lines(key: bytes, before: bytes | None, after: bytes | None) -> Iterator[str]:
    r"""Yield the diff lines for one key. None means that the key does not exist.

    >>> [*key_lines(b"a", None, b"\x1b"), *key_lines(b"b", b"x\ny", b"x\nz")]
    ['+ a  "\\x1b"', '~ b', '    - "y"', '    + "z"']
    """
    if before is None or after is None:
        yield f"{'+' if before is None else '-'} {key_name(key)}  {_excerpt(before or after or b'')}"
        return
    yield f"~ {key_name(key)}"
    lines = _changed_lines(before.split(b"\n"), after.split(b"\n"))
    yield from islice(lines, SHOWN_LINES)
    if left := sum(1 for _ in lines):
        yield f"    ... and {left:,} more"


def key_name(key: bytes) -> str:
    """Return a key for display, quoted if it contains spaces or unprintable characters."""
    quoted = quote(key)
    return quoted if "\\" in quoted or " " in quoted else quoted[1:-1]


def _changed_lines(old: list[bytes], new: list[bytes]) -> Iterator[str]:
    for removed, added in differences(old, new):
        gone, come = old[removed.start : removed.stop], new[added.start : added.stop]
        same = common_ends(gone[0], come[0])[0] if len(gone) == len(come) == 1 else 0
        # Skip most of what two long lines have in common, so that their first difference is visible.
        skipped = max(0, same - SHOWN_BYTES // 2)
        yield from (f"    - {_excerpt(line, skipped)}" for line in gone)
        yield from (f"    + {_excerpt(line, skipped)}" for line in come)


def _excerpt(value: bytes, start: int = 0) -> str:
    if len(value) <= SHOWN_BYTES:
        return quote(value)
    end = start + SHOWN_BYTES
    return f"{'...' * (start > 0)}{quote(value[start:end])}{'...' * (end < len(value))} ({len(value):,} bytes)"
