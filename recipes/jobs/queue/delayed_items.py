"""Finds the most urgent of many delayed items that are due.

Delayed keys sort by due time, so the most urgent item can be anywhere among those that are due. A process scans these
keys once, and remembers only the most urgent priority of each *segment*. A queue scan then reads only the segments that
may hold an item more urgent than those it has listed, which is none if all priorities are equal.

Removing items keeps a segment's priority a valid lower bound, and each read of the segment corrects it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection
from dataclasses import dataclass
from operator import attrgetter

from recipes.client.txn import Get
from recipes.client.types import RangeResult
from recipes.jobs.queue.keys import DELAYED
from recipes.jobs.queue.store import ItemPosition, QueueStore

SEGMENT_KEYS = 128

PAGE_KEYS = 5000
"""Keys scanned by one request."""

SCAN_INTERVAL_MS = 100
"""Minimum interval between scans for newly due items."""

LATE_MS = 10_000
"""How long after its due time a delayed item may be written and still be noticed. The time is chosen before the txn."""

_EMPTY = 1000  # less urgent than any item


@dataclass(slots=True)
class _Segment:
    """The keys from ``start`` up to ``end``, none of which is more urgent than ``priority``."""

    start: str
    end: str
    priority: int = _EMPTY
    scanned: int = 0


class DelayedItemIndex:
    """A per-process index of a queue's delayed items that are due. Safe for concurrent tasks."""

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        start = store.base + DELAYED
        self._segments = [_Segment(start, start)]  # contiguous, up to the end of the last scan
        self._time_ms = self._revision = 0  # of that scan

    async def most_urgent(
        self, listed: list[ItemPosition], last: str, claimed: Collection[str], time_ms: int, timeout: float | None
    ) -> list[ItemPosition]:
        """Return the leading free items among all that are due, in order. Empty only if there are none.

        Args:
            listed: The free items with keys up to ``last``.
            last: The last key that the caller has read.
            claimed: The ids of claimed items.
            time_ms: The server time.
            timeout: Deadline of each request in seconds.
        """
        await self._scan(time_ms, timeout)
        self._merge_before(last)
        free = sorted(listed)
        unread = [segment for segment in self._segments if segment.end > last]
        for segment in sorted(unread, key=attrgetter("priority", "start")):
            bound = segment.priority, max(segment.start, last)
            if certain := bisect_right(free, bound, key=attrgetter("priority", "key")):
                return free[:certain]
            end = segment.end
            places = self._places(
                await self._store.client.range(segment.start, range_end=end, keys_only=True, timeout=timeout)
            )
            if segment.end == end:  # otherwise another task's scan has extended it
                segment.priority = min((place.priority for place in places), default=_EMPTY)
            free += [
                place for place in places if place.key > last and place.position <= time_ms and place.id not in claimed
            ]
            free.sort()
        return free

    async def _scan(self, time_ms: int, timeout: float | None) -> None:
        if time_ms < self._time_ms + SCAN_INTERVAL_MS:
            return
        end, recent = self._first_key(time_ms + 1), self._first_key(max(0, self._time_ms - LATE_MS))
        while (start := self._segments[-1].end) < end:
            reads = [Get(start, range_end=end, keys_only=True, limit=PAGE_KEYS)]
            if self._time_ms:
                reads.append(Get(recent, range_end=start, keys_only=True, min_create_revision=self._revision + 1))
            result = await self._store.client.txn(then=reads, timeout=timeout)
            if self._segments[-1].end != start:  # another task was faster
                continue
            for place in self._places(result.range(1)) if len(reads) > 1 else ():
                segment = self._segments[self._index(place.key)]
                segment.priority = min(segment.priority, place.priority)
            page = result.range(0)
            self._append(self._places(page), page[-1].key + "\0" if page.more else end)
            self._revision = result.revision
        self._time_ms = max(self._time_ms, time_ms)

    def _append(self, places: list[ItemPosition], end: str) -> None:
        segment = self._segments[-1]
        for place in places:
            if segment.scanned == SEGMENT_KEYS:
                segment.end = place.key
                self._segments.append(segment := _Segment(place.key, end))
            segment.priority = min(segment.priority, place.priority)
            segment.scanned += 1
        segment.end = end

    def _merge_before(self, key: str) -> None:
        """Merge the segments that consumers have passed, so that the index does not outgrow the backlog."""
        if len(passed := self._segments[: self._index(key)]) > 1:
            priority = min(segment.priority for segment in passed)
            self._segments[: len(passed)] = [_Segment(passed[0].start, passed[-1].end, priority)]

    def _index(self, key: str) -> int:
        return bisect_right(self._segments, key, key=attrgetter("start")) - 1

    def _first_key(self, due_ms: int) -> str:
        return self._store.delayed_key(due_ms, 0, "")

    def _places(self, found: RangeResult) -> list[ItemPosition]:
        return list(filter(None, (self._store.place(item.key, item.create_revision) for item in found)))
