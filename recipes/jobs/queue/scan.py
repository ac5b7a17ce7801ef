"""Finds the next free items of a queue without reading all claimed items.

Claimed items stay in place, so the first free item comes after them. A full scan lists the claims and as many items.
If there are many, it leaves a :class:`Bookmark` where the claimed items end. The next scan only counts the items before
the bookmark, and lists only the other claims.

A bookmark is validated on each use: there must be as many items before it as claims that it covers. If an item was
released, its consumer died or a more urgent one has arrived, they differ and the scan lists everything.
"""

from __future__ import annotations

import heapq
import math
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import takewhile
from operator import attrgetter
from typing import NamedTuple, Protocol

from recipes.client.internals import create_revisions
from recipes.client.lease_clock import now
from recipes.client.txn import Get
from recipes.client.types import RangeResult
from recipes.jobs.queue.keys import DELAYED, READY, id_in, segment_end
from recipes.jobs.queue.search import origin_of
from recipes.jobs.queue.store import ItemPosition, QueueStore, time_ms_in

FREE_ITEMS = 16
"""The default number of free items to find per scan."""

UNMARKED_CLAIMS = 8
"""Claimed items left after a bookmark, because concurrent producers may still insert items between them."""

LONG_BACKLOG = 2000
"""etcd visits every key of a range to count it, despite the limit. Above this backlog a scan narrows its range."""

REACH = 4
"""A narrowed range covers this multiple of the revisions spanned by the last scan's items."""

SEGMENT_KEYS = 128

PAGE_KEYS = 5000
"""Keys scanned by one request."""

SCAN_INTERVAL_MS = 100
"""Minimum interval between scans for newly due items."""

LATE_MS = 10_000
"""How long after its due time a delayed item may be written and still be noticed. The time is chosen before the txn."""

# This is the priority of a segment without items. It is less urgent than any real priority.
_EMPTY = 1000

SCANS_MAX = 256
"""How many scans are remembered. Beyond that, every second one is forgotten."""


@dataclass(frozen=True, slots=True)
class QueueScan:
    """The result of scanning a queue.

    Attributes:
        free: The leading items that are due and unclaimed, in delivery order.
        more: Whether more items may follow.
        due_seconds: Seconds until the next delayed item is due, or None if there is none.
        revision: The revision of the scan.
        at: When the response arrived, on the monotonic clock.
        unlisted: An estimate of the number of free items beyond ``free``.
        claimed_at: The revision of the newest claim that the scan listed, or 0.
        is_paused: Whether the queue is paused, in which case no item is free.
    """

    free: list[ItemPosition]
    more: bool
    due_seconds: float | None
    revision: int
    at: float
    unlisted: int
    claimed_at: int
    is_paused: bool = False


class Bookmark(NamedTuple):
    """A key before which all ready items were claimed.

    Attributes:
        key: The key.
        revision: Every claim that is older belongs to such an item.
        newer: The ids of the other items before the key.
    """

    key: str
    revision: int
    newer: frozenset[str]


class QueueScanner:
    """Scans the head of a queue for one process. Safe for concurrent tasks."""

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        self._bookmark: Bookmark | None = None
        self._overdue = DelayedItemIndex(store)
        self._order = ReadyOrder()
        self._claims_listed = 0
        self._horizon = ""

    async def scan(
        self,
        wanted: int = FREE_ITEMS,
        *,
        timeout: float | None = None,
        paused: bool = False,
        hidden: Mapping[str, int] | None = None,
    ) -> QueueScan:
        """Find about ``wanted`` items that are due, free and not ``hidden``. A paused queue needs ``paused``.

        ``hidden`` has a revision for each id. An item that was written later, as by a debounced call, is not hidden.
        """
        bookmark, horizon = self._bookmark, self._horizon
        limit = wanted + self._claims_listed
        while True:
            if bookmark is not None and horizon <= bookmark.key:
                horizon = ""
            result = await self._store.client.txn(then=self._reads(bookmark, horizon, limit), timeout=timeout)
            self._order.observe(result.revision, now())
            if result.range(-1) and not paused:
                return QueueScan([], False, None, result.revision, now(), 0, 0, is_paused=True)
            delayed, ready = result.range(1), result.range(2)
            claims = {id_in(key): revision for key, revision in create_revisions(result.range(0)).items()}
            claimed = set(claims)
            if bookmark is not None:
                claimed -= bookmark.newer
                marked, total = result.range(3).count, result.range(4).count
                if marked + len(claimed) != total:
                    bookmark, limit = None, total + wanted
                    continue
            if hidden:
                written = {id_in(item.key): item.mod_revision for item in (*delayed, *ready)}
                claimed.update(job for job, revision in hidden.items() if written.get(job, 0) <= revision)
            keys = create_revisions(ready)
            free, more, due_seconds = await self._collect(delayed, keys, ready.more or bool(horizon), claimed, timeout)
            if more and len(free) <= wanted // 2:
                if horizon and not ready.more:
                    horizon = ""
                    continue
                if limit < len(claimed) + wanted or not free:
                    limit = max(len(claimed) + wanted, 2 * limit)
                    continue
            self._bookmark = _advanced(bookmark, list(keys), claims)
            self._claims_listed = len(claimed)
            self._horizon = self._reach(ready) if horizon or ready.count > LONG_BACKLOG else ""
            # Estimate the size of the backlog. Count the delayed items only if every delayed item that the scan listed
            # is due.
            items = ready.count + (delayed.count if due_seconds is None else 0) + (LONG_BACKLOG if horizon else 0)
            unlisted = max(0, items - len(claimed) - len(free)) if more else 0
            return QueueScan(free, more, due_seconds, result.revision, now(), unlisted, max(claims.values(), default=0))

    def _reads(self, bookmark: Bookmark | None, horizon: str, limit: int) -> list[Get]:
        claims, delayed, ready = self._store.claim_key(""), self._store.base + DELAYED, self._store.base + READY
        start, revision = (ready, 0) if bookmark is None else (bookmark.key, bookmark.revision)
        reads = [
            Get(claims, prefix=True, keys_only=True, min_create_revision=revision),
            Get(delayed, prefix=True, keys_only=True, limit=limit),
            Get(start, range_end=horizon or segment_end(ready), keys_only=True, limit=limit),
        ]
        if bookmark is not None:
            reads += [Get(ready, range_end=start, count_only=True), Get(claims, prefix=True, count_only=True)]
        return [*reads, Get(self._store.pause_key, keys_only=True)]

    async def _collect(
        self, delayed: RangeResult, ready_keys: dict[str, int], more: bool, claimed: set[str], timeout: float | None
    ) -> tuple[list[ItemPosition], bool, float | None]:
        """Return the first fields of a scan. Its items end where an unlisted item could come first."""
        waiting = self._free(create_revisions(delayed), claimed)
        time_ms = await self._store.due_ms(0) if waiting or delayed.more else 0
        due = [place for place in waiting if place.position <= time_ms]
        later = (waiting[len(due)].position - time_ms) / 1000 if len(due) < len(waiting) else None
        ready = self._free(ready_keys, claimed)
        unfinished = [ready] if more else []
        if delayed.more and later is None:
            due = await self._overdue.most_urgent(due, delayed, claimed, time_ms, timeout)
            unfinished.append(due)
        free = self._order.merge(ready, due, time_ms, now()) if due else ready
        if not all(unfinished):
            free = []
        elif unfinished and due:
            free = free[: min(free.index(max(part)) for part in unfinished) + 1]
        return free, bool(unfinished), later

    def _free(self, keys: dict[str, int], claimed: set[str]) -> list[ItemPosition]:
        places = [self._store.place(key, revision) for key, revision in keys.items() if id_in(key) not in claimed]
        return [place for place in places if place is not None]

    def _reach(self, found: RangeResult) -> str:
        """Return a range end within which the next scan will probably find enough items, or "" if unknown."""
        first, last = (self._store.place(found[end].key, 0) if found else None for end in (len(found) // 2, -1))
        if first is None or last is None or first.priority != last.priority:
            return ""
        # Estimate how many revisions a page spans by doubling the span of its second half. The first half is ignored,
        # because an old item may linger at the head of the queue.
        revisions = 2 * (last.position - first.position + 1)
        return self._store.ready_key(last.priority, last.position + REACH * revisions, "")


class QueueLike(Protocol):
    """The part of a queue that consumers need."""

    _store: QueueStore
    _scanner: QueueScanner


def _advanced(bookmark: Bookmark | None, keys: list[str], claims: dict[str, int]) -> Bookmark | None:
    """Return the bookmark moved past the claimed items at the start of ``keys``, given the claims' revisions by id."""
    run = list(takewhile(lambda key: id_in(key) in claims, keys))
    if len(run) <= UNMARKED_CLAIMS:
        return bookmark
    before = set(map(id_in, run[:-UNMARKED_CLAIMS])).union(() if bookmark is None else bookmark.newer)
    oldest = min((created for item_id, created in claims.items() if item_id not in before), default=0)
    newer = frozenset(item_id for item_id in before if claims.get(item_id, 0) >= oldest)
    return Bookmark(run[-UNMARKED_CLAIMS], oldest, newer)


@dataclass(slots=True)
class _Segment:
    """The keys from ``start`` up to ``end``, none of which is more urgent than ``priority``."""

    start: str
    end: str
    priority: int = _EMPTY
    scanned: int = 0


class DelayedItemIndex:
    """A per-process index of a queue's delayed items that are due. Safe for concurrent tasks.

    This class finds the most urgent of many delayed items that are due.

    Delayed keys sort by due time, so the most urgent item can be anywhere among those that are due. A process scans
    these keys once, and remembers only the most urgent priority of each *segment*. A queue scan then reads only the
    segments that may hold an item more urgent than those it has listed, which is none if all priorities are equal.

    Removing items keeps a segment's priority a valid lower bound, and each read of the segment corrects it. Segments
    may overlap, so concurrent scans and items that are written after their due time need no special care.
    """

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


class ReadyOrder:
    """When one process has seen which revision.

    This class merges delayed items that are due with the other items, in the order in which they became ready. No I/O.

    A delayed item's key has its due time, but the key of any other has only a revision. A generated id tells when it
    was enqueued, on the producer's clock. The consumer's own scans bound that time, for custom ids, retried dead
    letters and clocks that are ahead: an item was ready when a scan first saw its revision.

    - The order between a delayed and an undelayed job is only as accurate as the producer's clock. If the job has a
      custom id or was requeued, the order is only as accurate as the interval between the worker's scans of the queue.
    - For up to 250 ms, a worker can overlook a job that another process has released or that has just become due. After
      a step of the clock, that can last for a minute.
    """

    def __init__(self) -> None:
        self._scans: list[tuple[int, float]] = []

    def observe(self, revision: int, at: float) -> None:
        """Record a scan, with the time on the monotonic clock."""
        if len(self._scans) >= SCANS_MAX:
            del self._scans[1::2]
        # Drop the scans with a higher revision, to keep the list sorted. Concurrent scans can finish out of order, and
        # a restore can lower the revision.
        del self._scans[bisect_left(self._scans, (revision + 1,)) :]
        self._scans.append((revision, at))

    def merge(self, ready: list[ItemPosition], due: list[ItemPosition], time_ms: int, at: float) -> list[ItemPosition]:
        """Return both lists in delivery order. ``time_ms`` is the cluster's time at the monotonic time ``at``."""
        timed: list[tuple[int, float, ItemPosition]] = []
        for place in reversed(ready):
            first_scan = bisect_left(self._scans, (place.create_revision,))
            seen_at = self._scans[first_scan][1] if first_scan < len(self._scans) else at
            ready_ms = min(time_ms - (at - seen_at) * 1000, _enqueued_ms(place))
            if timed and timed[-1][0] == place.priority:
                # Cap the estimate at that of the next item in the queue with the same priority, because an item cannot
                # have become ready later than the items behind it.
                ready_ms = min(ready_ms, timed[-1][1])
            timed.append((place.priority, ready_ms, place))
        delayed = [(place.priority, place.position, place) for place in sorted(due)]
        return [place for _, _, place in heapq.merge(delayed, reversed(timed))]


def _enqueued_ms(place: ItemPosition) -> float:
    """Return the time in an item's id, or infinity if there is none or the item has been requeued since."""
    origin = origin_of(place.id)
    if origin is None or origin.revision != place.position:
        return math.inf
    return time_ms_in(place.id) or math.inf
