"""A union of key ranges: what a user may read, or write."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from kvserver.proto.conventions import EVERY_KEY, exclusive_end


class KeyRanges:
    """A union of key ranges, merged so that one search decides about any range.

    Ranges are given as in the protocol: an empty end stands for the single key, ``b"\\0"`` for every key from the start
    on. Ranges that touch count as one.

    Hot: :meth:`covers` runs once for each key or range of a request of a user (0.3 us).

    Args:
        ranges: (key, range_end), in any order.
    """

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]] = ()) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        """The end of the range that begins at the same place of ``_starts``; None: it has no end."""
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
        """Return whether a key lies in the union. Hot: once a user's read."""
        place = bisect_right(self._starts, key)
        if not place:
            return False
        end = self._ends[place - 1]
        return end is None or key < end

    def covers(self, key: bytes, range_end: bytes = b"") -> bool:
        """Return whether a whole range, given as in the protocol, lies in the union.

        A range that ends before it begins holds no key. It counts as covered if all from its end to its start is, as in
        etcd.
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
