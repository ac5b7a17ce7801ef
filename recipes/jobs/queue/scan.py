"""Finding the next items of a queue, without reading all those that are being worked on.

Claimed items stay in their places, so the first free one stands behind them. While they are few, a look lists the
claims and as many items. When they are many, a :class:`Bookmark` says where they end in each *lane* (a priority, or the
delayed items). A look then only counts what stands before the bookmark, and lists only the claims made since.

A bookmark is checked at each use: the items that it takes to be claimed must be as many as the claims. If they are not,
because an item was given back or its consumer died, everything is listed. Consumers share their bookmarks through the
store, so that none has to catch up with what all the others have claimed since its last look.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import groupby, takewhile
from typing import Protocol

from kvserver.errors import TooManyOperationsError
from recipes.client.lease_clock import now
from recipes.client.txn import Get
from recipes.client.types import KeyValue, RangeResult
from recipes.errors import ClientError
from recipes.jobs.queue.delayed_items import OverdueIndex
from recipes.jobs.queue.keys import DELAYED, READY, id_in, segment_end
from recipes.jobs.queue.store import ItemPosition, QueueStore

logger = logging.getLogger("recipes.queue.head")

FREE_ITEMS = 16
"""Free items that a look is for, unless told otherwise."""

MARKED_CLAIMS_MIN = 32
"""A lane gets a mark when it begins with so many claimed items; fewer cost less to list."""

UNMARKED_CLAIMS = 8
"""Claimed items that are left behind a mark: producers that put at the same time may yet put something between them."""

LANES_MAX = 8
"""Lanes with a mark; each is two operations of a look."""

UNSEEN_CLAIMS_MAX = 64
"""Claims of items far back in the queue that a bookmark keeps track of; each is an operation of a look."""

RARE_REVISIONS = 32
"""With no more revisions than these between two looks, catching up costs less than asking for a shared bookmark."""

MANY_CLAIMS = 256
"""With more claims than these even a few revisions may bring many."""

SHARED_KEYS_MAX = 256
"""A bookmark with more keys is not worth its room in the store."""

LONG_BACKLOG = 2000
"""etcd visits every key of a range to count it, whatever the limit: from so many on a look ends its range early."""

REACH = 4
"""Such a range covers so many times the revisions of the items that the last look read."""


@dataclass(frozen=True, slots=True)
class Outlook:
    """What a look at a queue showed.

    Attributes:
        free: The first items that are due and that nobody works on, the next one first.
        more: Whether there may be others behind them.
        due_seconds: In how many seconds the next delayed item is due, None when there is none.
        revision: As of which revision.
        at: When the answer came, by the steady clock.
    """

    free: list[ItemPosition]
    more: bool
    due_seconds: float | None
    revision: int
    at: float


@dataclass(frozen=True, slots=True)
class Bookmark:
    """Which items were claimed at a revision; the default knows nothing.

    Attributes:
        revision: As of when.
        marks: By the prefix of a lane, the key before which all its items were claimed.
        loose: The keys of the other claimed items at the head of the queue.
        unseen: The ids of claimed items further back than the look went.
    """

    revision: int = 0
    marks: Mapping[str, str] = field(default_factory=dict)
    loose: frozenset[str] = frozenset()
    unseen: tuple[str, ...] = ()

    def encode(self) -> str:
        """Return the record."""
        marks = list(self.marks.values())
        return json.dumps({"revision": self.revision, "marks": marks, "loose": [*self.loose], "unseen": self.unseen})

    @classmethod
    def decode(cls, item: KeyValue | None, store: QueueStore) -> Bookmark:
        """Read the record; one that cannot be read counts as none."""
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
            logger.warning("%s is not readable, and left out: %r", item.key, error)
            return cls()


@dataclass(frozen=True, slots=True)
class _Listing:
    """The first keys between two marks, with their create revisions, and whether others may follow."""

    keys: dict[str, int]
    more: bool


class Head:
    """The head of a queue, as one process reads it. Several tasks may look at a time."""

    def __init__(self, store: QueueStore) -> None:
        self._store = store
        self._bookmark = Bookmark()
        self._overdue = OverdueIndex(store)
        self._falls_behind = True
        self._worth_sharing = False
        self._claims_listed = self._claims_new = 0
        self._horizon = ""

    async def look(self, wanted: int = FREE_ITEMS, *, timeout: float | None = None) -> Outlook:
        """Find about so many of the items that are due and free; none only if there are none."""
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
                bookmark = Bookmark()  # these servers allow fewer than is usual
                continue
            answers = map(result.range, range(len(result.responses)))
            claims = next(answers)
            ranges = [next(answers) for _ in gaps]
            marked = {lane: next(answers).count for lane in bookmark.marks}
            known = {item_id for item_id in bookmark.unseen if next(answers).count}
            total = next(answers, claims).count

            known.update(id_in(claim.key) for claim in claims)
            claimed = known.union(map(id_in, bookmark.loose))
            listings = [
                _Listing(keys_of(found), found.more or (ends_early and found is ranges[-1])) for found in ranges
            ]
            for (start, end), listing in zip(self._gaps(bookmark), listings, strict=True):
                if listing.more:  # what was not read counts as still claimed: a claim left out could hide a free item
                    last = max(listing.keys, default=start)
                    known.update(id_in(key) for key in bookmark.loose if last <= key < end)
            keys = [key for listing in listings for key in listing.keys]
            listed = claimed.intersection(map(id_in, keys))
            if sum(marked.values()) + len(listed | known) != total and bookmark.marks:
                bookmark, limit = Bookmark(), total + wanted
                continue
            outlook = await self._outlook(listings, claimed, result.revision, timeout)
            if outlook.more and len(outlook.free) <= wanted // 2:
                if ends_early and not ranges[-1].more:
                    horizon = ""
                    continue
                if limit < len(claimed) + wanted or not outlook.free:
                    limit = max(len(claimed) + wanted, 2 * limit)
                    continue
            marks = {lane: key for lane, key in bookmark.marks.items() if marked[lane]}
            self._falls_behind = result.revision - self._bookmark.revision > RARE_REVISIONS or total > MANY_CLAIMS
            self._bookmark = self._advanced(marks, keys, listed, tuple(known - listed), result.revision)
            self._worth_sharing = self._falls_behind and len(claims) >= UNMARKED_CLAIMS
            self._claims_listed, self._claims_new = len(listed), len(claims) if bookmark.marks else 0
            self._horizon = self._reach(ranges[-1]) if ends_early or ranges[-1].count > LONG_BACKLOG else ""
            return outlook

    def to_share(self) -> Bookmark | None:
        """Return the bookmark, once, if it spares others work."""
        bookmark, worth, self._worth_sharing = self._bookmark, self._worth_sharing, False
        return bookmark if worth and bookmark.marks and len(bookmark.loose) <= SHARED_KEYS_MAX else None

    def _gaps(self, bookmark: Bookmark) -> list[tuple[str, str]]:
        """Return the ranges of items' keys that are before no mark: that of the delayed items, then the others."""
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

    async def _outlook(
        self, listings: list[_Listing], claimed: set[str], revision: int, timeout: float | None
    ) -> Outlook:
        """Return the free items of listings, as far as no item that was not listed can stand between them."""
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
        return Outlook(free, bool(unfinished), later, revision, now())

    def _free(self, listing: _Listing, claimed: set[str]) -> list[ItemPosition]:
        place = self._store.place
        places = [place(key, created) for key, created in listing.keys.items() if id_in(key) not in claimed]
        return list(filter(None, places))

    def _advanced(
        self, marks: dict[str, str], keys: list[str], claimed: set[str], unseen: tuple[str, ...], revision: int
    ) -> Bookmark:
        """Return a bookmark with the marks moved over the claimed items that follow them."""
        if len(unseen) > UNSEEN_CLAIMS_MAX or not (marks or len(claimed) >= MARKED_CLAIMS_MIN):
            return Bookmark()
        loose = {key for key in keys if id_in(key) in claimed}
        for lane, in_lane in groupby(keys, self._store.lane):
            run = list(takewhile(loose.__contains__, in_lane))
            may_begin = len(run) >= MARKED_CLAIMS_MIN and len(marks) < LANES_MAX
            if may_begin or (lane in marks and len(run) > UNMARKED_CLAIMS):
                marks[lane] = run[-UNMARKED_CLAIMS]
                loose.difference_update(run[:-UNMARKED_CLAIMS])
        return Bookmark(revision, marks, frozenset(loose), unseen) if marks else Bookmark()

    def _reach(self, found: RangeResult) -> str:
        """Return a key up to which the next look will probably find enough; empty if there is no telling."""
        first, last = (self._store.place(found[end].key, 0) if found else None for end in (len(found) // 2, -1))
        if first is None or last is None or first.priority != last.priority:
            return ""
        revisions = 2 * (last.position - first.position + 1)  # by the later half: an old item may linger at the head
        return self._store.ready_key(last.priority, last.position + REACH * revisions, "")


class QueueLike(Protocol):
    """A queue, as far as its consumers need to know it."""

    _store: QueueStore
    _head: Head


def keys_of(found: RangeResult) -> dict[str, int]:
    """Return the keys of a range with their create revisions. Hot: no object is made for a key."""
    cut = found._cut
    return {raw.key[cut:].decode("utf-8", "surrogateescape"): raw.create_revision for raw in found._raw.kvs[:]}
