"""Finds the next free items of a queue without reading all claimed items.

Claimed items stay in place, so the first free item comes after them. A full scan lists the claims and as many items.
If there are many, it leaves a :class:`Bookmark` where the claimed items end. The next scan only counts the items before
the bookmark, and lists only the other claims.

A bookmark is validated on each use: there must be as many items before it as claims that it covers. If an item was
released, its consumer died or a more urgent one has arrived, they differ and the scan lists everything.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple, Protocol

from recipes.client.internals import create_revisions
from recipes.client.lease_clock import now
from recipes.client.txn import Get
from recipes.client.types import RangeResult
from recipes.jobs.queue.delayed_items import DelayedItemIndex
from recipes.jobs.queue.keys import DELAYED, READY, id_in, segment_end
from recipes.jobs.queue.ready_order import ReadyOrder
from recipes.jobs.queue.store import ItemPosition, QueueStore

FREE_ITEMS = 16
"""The default number of free items to find per scan."""

UNMARKED_CLAIMS = 8
"""Claimed items left after a bookmark, because concurrent producers may still insert items between them."""

LONG_BACKLOG = 2000
"""etcd visits every key of a range to count it, despite the limit. Above this backlog a scan narrows its range."""

REACH = 4
"""A narrowed range covers this multiple of the revisions spanned by the last scan's items."""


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
