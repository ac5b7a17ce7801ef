"""Per-key histories: the main revisions at which a key changed, stored as compactly as Python allows.

A history of one revision is an int, and a longer one is a bytearray of packed 8-byte ints. Most modified keys have
changed only once since the last compaction. Unlike a list or an ``array``, neither form is tracked by the cyclic
garbage collector, so a million histories add no GC cost.

Revisions are in ascending order. A revision appears twice if one txn both put and deleted the key.
"""

from __future__ import annotations

import struct
import sys
from bisect import bisect_right
from collections.abc import Sequence
from typing import TypeAlias

History: TypeAlias = int | bytearray

MEMBER_BYTES = 8
NATIVE = sys.byteorder
"""Histories are read in place and never leave the process, so they use native byte order."""

pack_pair = struct.Struct("=qq").pack
"""Packs two revisions: the history of a key that was written once and then deleted."""


def extended(history: History | None, *revisions: int) -> History:
    """Return the history with later revisions appended. ``Store.put`` inlines this logic."""
    if history is None:
        if len(revisions) == 1:
            return revisions[0]
        history = bytearray()
    elif isinstance(history, int):
        history = bytearray(history.to_bytes(MEMBER_BYTES, NATIVE))
    for revision in revisions:
        history += revision.to_bytes(MEMBER_BYTES, NATIVE)
    return history


def members(history: History) -> Sequence[int]:
    """Return a view of the revisions. Release it before modifying the history."""
    return (history,) if isinstance(history, int) else memoryview(history).cast("q")


def last_at(history: History, revision: int) -> int | None:
    """Return the last revision at or below ``revision``."""
    if isinstance(history, int):
        return history if history <= revision else None
    revisions = memoryview(history).cast("q")
    place = bisect_right(revisions, revision)
    return revisions[place - 1] if place else None


def has_once(history: History, revision: int) -> bool:
    """Return whether a revision in the history appears only once."""
    if isinstance(history, int):
        return True
    revisions = memoryview(history).cast("q")
    place = bisect_right(revisions, revision)
    return place < 2 or revisions[place - 2] != revision


def without_first(history: History, count: int) -> History | None:
    """Return the history without its first ``count`` revisions, or None if it becomes empty."""
    if isinstance(history, int):
        return None if count else history
    left = len(history) // MEMBER_BYTES - count
    if left <= 0:
        return None
    if left == 1:
        return int.from_bytes(history[-MEMBER_BYTES:], NATIVE)
    del history[: MEMBER_BYTES * count]
    return history
