"""Finds the next free items of a queue without reading all claimed items.

Claimed items stay in place, so the first free item comes after them. With few claims, a scan lists the claims and as
many items. With many, a :class:`Bookmark` records where they end in each *lane* (a priority, or the delayed items). A
scan then only counts the items before the bookmark, and lists only newer claims.

A bookmark is validated on each use: the number of items that it considers claimed must equal the number of claims. If
an item was released or its consumer died, they differ and the scan lists everything. Consumers share bookmarks through
the store, so that none has to catch up on all claims made since its last scan.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import chain, compress, takewhile
from typing import Protocol

from kvserver.errors import TooManyOperationsError
from recipes._base.loggers import get_logger
from recipes.client.lease_clock import now
from recipes.client.txn import Get
from recipes.client.types import KeyValue, RangeResult
from recipes.errors import ClientError
from recipes.jobs.queue.delayed_items import DelayedItemIndex
from recipes.jobs.queue.keys import DELAYED, READY, id_in, segment_end
from recipes.jobs.queue.store import ItemPosition, QueueStore

logger = get_logger("recipes.queue.head")

FREE_ITEMS = 16
"""The default number of free items to find per scan."""

MARKED_CLAIMS_MIN = 32
"""A lane gets a mark once it starts with this many claimed items. Fewer are cheaper to list."""

UNMARKED_CLAIMS = 8
"""Claimed items left after a mark, because concurrent producers may still insert items between them."""

LANES_MAX = 8
"""Maximum lanes with a mark. Each adds two operations to a scan."""

UNSEEN_CLAIMS_MAX = 64
"""Maximum claims beyond the scanned range that a bookmark tracks. Each adds one operation to a scan."""

RARE_REVISIONS = 32
"""Up to this many revisions between scans, catching up is cheaper than fetching the shared bookmark."""

MANY_CLAIMS = 256
"""Above this many claims, even a few revisions may add many more."""

SHARED_KEYS_MAX = 256
"""A bookmark with more keys is too large to be worth sharing."""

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
        backlog: An estimate of the number of free items, or 0 if there are no more than ``free``.
    """

    free: list[ItemPosition]
    more: bool
    due_seconds: float | None
    revision: int
    at: float
    backlog: int = 0


@dataclass(frozen=True, slots=True)
class Bookmark:
    """The items that were claimed at a revision. Empty by default.

    Attributes:
        revision: The revision that the bookmark describes.
        marks: Maps a lane's prefix to the key before which all its items were claimed.
        loose: The keys of the other claimed items at the head of the queue.
        unseen: The ids of claimed items beyond the scanned range.
    """

    revision: int = 0
    marks: Mapping[str, str] = field(default_factory=dict)
    loose: frozenset[str] = frozenset()
    unseen: tuple[str, ...] = ()

    def encode(self) -> str:
        """Return the bookmark as JSON."""
        marks = list(self.marks.values())
        return json.dumps({"revision": self.revision, "marks": marks, "loose": [*self.loose], "unseen": self.unseen})

    @classmethod
    def decode(cls, item: KeyValue | None, store: QueueStore) -> Bookmark:
        """Parse a stored bookmark. An invalid one is treated as empty."""
        if item is None:
            return cls()
        try:
            record = json.loads(item.value)
            places = [store.place(str(key), 0) for key in record["marks"][:LANES_MAX]]
            return cls(
                min(int(record["revision"]), item.mod_revision),
                {store.lane(place.key): place.key for place in places if place and place.key.startswith(store.base)},
                frozenset(map(str, record["loose"])),
                tuple(map(str, record["unseen"][:UNSEEN_CLAIMS_MAX])),
            )
        except (ValueError, KeyError, TypeError) as error:
            logger.warning("ignoring invalid bookmark %s: %r", item.key, error)
            return cls()


@dataclass(frozen=True, slots=True)
class _Listing:
    """The first keys between two marks, with their create revisions and item ids, and whether others may follow."""

    keys: dict[str, int]
    ids: list[str]
    more: bool

    @classmethod
    def of(cls, found: RangeResult, more: bool) -> _Listing:
        keys = keys_of(found)
        return cls(keys, [key.rpartition("/")[2] for key in keys], more)


class QueueScanner:
    """Scans the head of a queue for one process. Safe for concurrent tasks."""

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        self._bookmark = Bookmark()
        self._overdue = DelayedItemIndex(store)
        self._falls_behind = True
        self._worth_sharing = False
        self._claims_listed = self._claims_new = 0
        self._horizon = ""

    async def scan(self, wanted: int = FREE_ITEMS, *, timeout: float | None = None) -> QueueScan:
        """Find about ``wanted`` items that are due and free. The result is empty only if there are none."""
        store, bookmark = self._store, self._bookmark
        if bookmark.marks and self._falls_behind:
            shared = Bookmark.decode(await store.client.get(store.bookmark_key, timeout=timeout), store)
            if shared.revision > bookmark.revision and shared.marks:
                bookmark = shared
        limit = wanted + self._claims_listed
        if bookmark.marks:
            limit = wanted + len(bookmark.loose) + len(bookmark.unseen) + self._claims_new + UNMARKED_CLAIMS
        horizon = self._horizon
        while True:
            gaps = self._gaps(bookmark)
            if ends_early := gaps[-1][0] < horizon:
                gaps[-1] = gaps[-1][0], horizon
            try:
                result = await store.client.txn(then=self._reads(bookmark, gaps, limit), timeout=timeout)
            except ClientError as error:
                if error.message != TooManyOperationsError.message or not bookmark.marks:
                    raise
                bookmark = Bookmark()  # the server's operation limit is below the default
                continue
            responses = map(result.range, range(len(result.responses)))
            claims = next(responses)
            ranges = [next(responses) for _ in gaps]
            marked = {lane: next(responses).count for lane in bookmark.marks}
            known = {item_id for item_id in bookmark.unseen if next(responses).count}
            total = next(responses, claims).count

            known.update(ids_of(claims))
            claimed = known.union(map(id_in, bookmark.loose))
            listings = [_Listing.of(found, found.more or (ends_early and found is ranges[-1])) for found in ranges]
            for (start, end), listing in zip(self._gaps(bookmark), listings, strict=True):
                if listing.more:  # treat unread items as still claimed: omitting a claim could hide a free item
                    last = max(listing.keys, default=start)
                    known.update(id_in(key) for key in bookmark.loose if last <= key < end)
            listed = claimed.intersection(chain.from_iterable([listing.ids for listing in listings]))
            if sum(marked.values()) + len(listed | known) != total and bookmark.marks:
                bookmark, limit = Bookmark(), total + wanted
                continue
            scan = await self._collect(listings, claimed, result.revision, timeout)
            if scan.more and len(scan.free) <= wanted // 2:
                if ends_early and not ranges[-1].more:
                    horizon = ""
                    continue
                if limit < len(claimed) + wanted or not scan.free:
                    limit = max(len(claimed) + wanted, 2 * limit)
                    continue
            marks = {lane: key for lane, key in bookmark.marks.items() if marked[lane]}
            self._falls_behind = result.revision - self._bookmark.revision > RARE_REVISIONS or total > MANY_CLAIMS
            self._bookmark = self._advanced(marks, listings, listed, tuple(known - listed), result.revision)
            self._worth_sharing = self._falls_behind and len(claims) >= UNMARKED_CLAIMS
            self._claims_listed, self._claims_new = len(listed), len(claims) if bookmark.marks else 0
            self._horizon = self._reach(ranges[-1]) if ends_early or ranges[-1].count > LONG_BACKLOG else ""
            backlog = sum(found.count for found in ranges[scan.due_seconds is not None :]) - len(listed)
            return replace(scan, backlog=LONG_BACKLOG if ends_early else backlog)

    def to_share(self) -> Bookmark | None:
        """Return the bookmark, once, if sharing it would save other consumers work."""
        bookmark, worth, self._worth_sharing = self._bookmark, self._worth_sharing, False
        return bookmark if worth and bookmark.marks and len(bookmark.loose) <= SHARED_KEYS_MAX else None

    def _gaps(self, bookmark: Bookmark) -> list[tuple[str, str]]:
        """Return the key ranges not covered by a mark: first the delayed range, then the ready ranges."""
        base = self._store.base
        delayed, start = base + DELAYED, base + READY
        gaps = [(bookmark.marks.get(delayed, delayed), segment_end(base + DELAYED))]
        for lane in sorted(bookmark.marks.keys() - {delayed}):
            gaps.append((start, lane))
            start = bookmark.marks[lane]
        return [*gaps, (start, segment_end(base + READY))]

    def _reads(self, bookmark: Bookmark, gaps: list[tuple[str, str]], limit: int) -> list[Get]:
        claims = self._store.claim_key("")
        items = [Get(start, range_end=end, keys_only=True, limit=limit) for start, end in gaps]
        if not bookmark.marks:
            return [Get(claims, prefix=True, keys_only=True), *items]
        return [
            Get(claims, prefix=True, keys_only=True, min_mod_revision=bookmark.revision + 1),
            *items,
            *(Get(lane, range_end=key, count_only=True) for lane, key in bookmark.marks.items()),
            *(Get(claims + item_id, count_only=True) for item_id in bookmark.unseen),
            Get(claims, prefix=True, count_only=True),
        ]

    async def _collect(
        self, listings: list[_Listing], claimed: set[str], revision: int, timeout: float | None
    ) -> QueueScan:
        """Return the listed free items, up to the first position where an unlisted item could come first."""
        delayed = self._free(listings[0], claimed)
        time_ms = await self._store.due_ms(0) if delayed or listings[0].more else 0
        due = [place for place in delayed if place.position <= time_ms]
        later = (delayed[len(due)].position - time_ms) / 1000 if len(due) < len(delayed) else None
        unfinished = []
        if listings[0].more and later is None:
            due = await self._overdue.most_urgent(due, max(listings[0].keys), claimed, time_ms, timeout)
            unfinished.append(due)
        ready: list[ItemPosition] = []
        for listing in listings[1:]:
            ready += self._free(listing, claimed)
            if listing.more:
                unfinished.append(ready)
                break
        free = sorted(ready + due) if due else ready
        if not all(unfinished):
            free = []
        elif unfinished and due:
            free = free[: free.index(min(map(max, unfinished))) + 1]
        return QueueScan(free, bool(unfinished), later, revision, now())

    def _free(self, listing: _Listing, claimed: set[str]) -> list[ItemPosition]:
        place, keys = self._store.place, zip(listing.keys.items(), listing.ids, strict=True)
        return list(filter(None, [place(*key) for key, item_id in keys if item_id not in claimed]))

    def _advanced(
        self, marks: dict[str, str], listings: list[_Listing], claimed: set[str], unseen: tuple[str, ...], revision: int
    ) -> Bookmark:
        """Return a bookmark with each mark advanced past the claimed items that follow it."""
        if len(unseen) > UNSEEN_CLAIMS_MAX or not (marks or len(claimed) >= MARKED_CLAIMS_MIN):
            return Bookmark()
        keys = list(chain.from_iterable([listing.keys for listing in listings]))
        ids = chain.from_iterable([listing.ids for listing in listings])
        loose = set(compress(keys, map(claimed.__contains__, ids)))
        end = 0
        while (start := end) < len(keys):
            lane = self._store.lane(keys[start])
            end = bisect_right(keys, lane, start + 1, key=self._store.lane)
            run = list(takewhile(loose.__contains__, keys[start:end]))
            may_begin = len(run) >= MARKED_CLAIMS_MIN and len(marks) < LANES_MAX
            if may_begin or (lane in marks and len(run) > UNMARKED_CLAIMS):
                marks[lane] = run[-UNMARKED_CLAIMS]
                loose.difference_update(run[:-UNMARKED_CLAIMS])
        return Bookmark(revision, marks, frozenset(loose), unseen) if marks else Bookmark()

    def _reach(self, found: RangeResult) -> str:
        """Return a range end within which the next scan will probably find enough items, or "" if unknown."""
        first, last = (self._store.place(found[end].key, 0) if found else None for end in (len(found) // 2, -1))
        if first is None or last is None or first.priority != last.priority:
            return ""
        revisions = 2 * (last.position - first.position + 1)  # use the later half: an old item may linger at the head
        return self._store.ready_key(last.priority, last.position + REACH * revisions, "")


class QueueLike(Protocol):
    """The part of a queue that consumers need."""

    _store: QueueStore
    _scanner: QueueScanner


def keys_of(found: RangeResult) -> dict[str, int]:
    """Return the keys of a range with their create revisions. Hot path: avoids creating an object per key."""
    cut = found._cut
    return {raw.key[cut:].decode("utf-8", "surrogateescape"): raw.create_revision for raw in found._raw.kvs[:]}


def ids_of(found: RangeResult) -> list[str]:
    """Return the item ids in the keys of a range. Hot path, like :func:`keys_of`."""
    return [raw.key.rpartition(b"/")[2].decode("utf-8", "surrogateescape") for raw in found._raw.kvs[:]]
