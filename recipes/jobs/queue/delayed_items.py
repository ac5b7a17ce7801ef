"""Finds the most urgent of many delayed items that are due.

Delayed keys sort by due time, so the most urgent item can be anywhere among those that are due. A process scans these
keys once, and remembers only the most urgent priority of each *segment*. A queue scan then reads only the segments that
may hold an item more urgent than those it has listed, which is none if all priorities are equal.

Removing items keeps a segment's priority a valid lower bound, and each read of the segment corrects it. Segments may
overlap, so concurrent scans and items that are written after their due time need no special care.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection
from dataclasses import dataclass
from operator import attrgetter

from recipes.client.txn import Get
from recipes.client.types import RangeResult
from recipes.jobs.queue.store import ItemPosition, QueueStore

SEGMENT_KEYS = 128

PAGE_KEYS = 5000
"""Keys scanned by one request."""

SCAN_INTERVAL_MS = 100
"""Minimum interval between scans for newly due items."""

LATE_MS = 10_000
"""How long after its due time a delayed item may be written and still be noticed. The time is chosen before the txn."""

# This is the priority of a segment without items. It is less urgent than any real priority.
_EMPTY = 1000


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
        self._segments: list[_Segment] = []
        # These are the time and the store revision of the last scan.
        self._time_ms = self._revision = 0

    async def most_urgent(
        self,
        listed: list[ItemPosition],
        head: RangeResult,
        claimed: Collection[str],
        time_ms: int,
        timeout: float | None,
    ) -> list[ItemPosition]:
        """Return the leading free items among all that are due, in order. Empty only if there are none.

        Args:
            listed: The free items in ``head``.
            head: The first delayed keys.
            claimed: The ids of claimed items.
            time_ms: The server time.
            timeout: Deadline of each request in seconds.
        """
        first, last = head[0].key, head[-1].key
        self._segments = [segment for segment in self._segments if segment.end > first]
        if time_ms >= self._time_ms + SCAN_INTERVAL_MS:
            await self._scan(time_ms, timeout)
        free = sorted(listed)
        unread = [segment for segment in self._segments if segment.end > last]
        for segment in sorted(unread, key=attrgetter("priority", "start")):
            bound = segment.priority, max(segment.start, last)
            if certain := bisect_right(free, bound, key=attrgetter("priority", "key")):
                return free[:certain]
            end = segment.end
            found = await self._store.client.range(segment.start, range_end=end, keys_only=True, timeout=timeout)
            places = self._places(found)
            # Update the priority only if no other task has extended the segment during the read.
            if segment.end == end:
                segment.priority = min((place.priority for place in places), default=_EMPTY)
            due = [place for place in places if place.key > last and place.position <= time_ms]
            free = sorted({*free, *(place for place in due if place.id not in claimed)})
        return free

    async def _scan(self, time_ms: int, timeout: float | None) -> None:
        """Add the items that have become due since the last scan, and those that it missed."""
        start, end = self._first_key(self._time_ms), self._first_key(time_ms + 1)
        recent = self._first_key(max(0, self._time_ms - LATE_MS))
        reads = [Get(recent, range_end=start, keys_only=True, min_create_revision=self._revision + 1)]
        while True:
            reads.append(Get(start, range_end=end, keys_only=True, limit=PAGE_KEYS))
            result = await self._store.client.txn(then=reads, timeout=timeout)
            for number in range(len(reads)):
                self._add(self._places(result.range(number)))
            if not (page := result.range(-1)).more:
                break
            start, reads = page[-1].key + "\0", []
        self._time_ms, self._revision = time_ms, result.revision

    def _add(self, places: list[ItemPosition]) -> None:
        for place in places:
            segment = self._segments[-1] if self._segments else None
            if segment is None or segment.scanned == SEGMENT_KEYS or place.key < segment.end:
                self._segments.append(segment := _Segment(place.key, ""))
            segment.end = place.key + "\0"
            segment.priority = min(segment.priority, place.priority)
            segment.scanned += 1

    def _first_key(self, due_ms: int) -> str:
        return self._store.delayed_key(due_ms, 0, "")

    def _places(self, found: RangeResult) -> list[ItemPosition]:
        return list(filter(None, (self._store.place(item.key, item.create_revision) for item in found)))
