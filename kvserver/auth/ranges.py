"""A union of key ranges, used for a user's read and write permissions."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from kvserver.proto.conventions import EVERY_KEY, exclusive_end


class KeyRanges:
    r"""A union of key ranges, merged so that a coverage check is one binary search.

    Ranges follow the protocol's convention: an empty end means the single key, and ``b"\\0"`` means all keys from the
    start key on. Adjacent ranges are merged.

    Hot path: :meth:`covers` runs once per key or range of an authenticated request (0.3 us).

    Args:
        ranges: (key, range_end) pairs, in any order.
    """

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]] = ()) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        """Range ends, parallel to ``_starts``. None means unbounded."""
        for start, end in sorted(
            ((key, exclusive_end(key, range_end)) for key, range_end in ranges),
            key=_by_start,
        ):
            if self._starts:
                last = self._ends[-1]
                if last is None:
                    break
                if start <= last:
                    self._ends[-1] = None if end is None else max(last, end)
                    continue
            self._starts.append(start)
            self._ends.append(end)

    def holds(self, key: bytes) -> bool:
        """Return whether the union contains a key. Hot path: runs once per authenticated read."""
        place = bisect_right(self._starts, key)
        if not place:
            return False
        end = self._ends[place - 1]
        return end is None or key < end

    def covers(self, key: bytes, range_end: bytes = b"") -> bool:
        """Return whether the union contains the whole range, given in the protocol's convention.

        An inverted range is empty. As in etcd, it counts as covered if the span from its end to its start is covered.
        """
        place = bisect_right(self._starts, key)
        if not place:
            return False
        limit = self._ends[place - 1]
        if range_end == EVERY_KEY:
            return limit is None
        if limit is not None and not (key < limit and range_end <= limit):
            return False
        return not range_end or key < range_end or self._starts[place - 1] < range_end


def _by_start(item: tuple[bytes, bytes | None]) -> bytes:
    return item[0]
