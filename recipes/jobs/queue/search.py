"""Finds a queue item by id.

Keys sort in delivery order, so an id alone is not a key. A generated id encodes the item's first key, and the attempt
record names any other. A scan is needed only if the record does not name the key: if an older release wrote it, if the
item has a custom id and no headers, or if the item failed while the store was too full to keep a record.
"""

from __future__ import annotations

from dataclasses import replace

from recipes._runtime.enum_names import plain_text
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import KeyValue
from recipes.jobs.queue.keys import DEAD, DELAYED, READY, id_in, segment_end
from recipes.jobs.queue.legacy_record import is_copy, legacy_key
from recipes.jobs.queue.store import Origin, QueueStore, Tries

PAGE_KEYS = 5000
"""Keys read per request."""

NEAR_REVISIONS = 100
"""How many writes :meth:`Search.near_record` allows for between a producer's read of the revision and its put."""


def likely_keys(store: QueueStore, item_id: str, place: str) -> list[str]:
    """Return the keys that an item may have, given the place in its record. The likeliest comes first."""
    keys = [f"{store.base}{place}{item_id}"] if place else []
    if (origin := origin_of(item_id)) is not None:
        keys += [store.origin_key(origin, item_id), store.dead_key(origin.priority, item_id)]
    return keys


def origin_of(item_id: str) -> Origin | None:
    """Return the position in a generated id, also in that of a batch's item."""
    return Origin.of(item_id) or Origin.of(item_id.rpartition("-")[0])


class Search:
    """Searches for one item at a fixed revision, so that an item that moves concurrently is not missed.

    Args:
        store: The queue.
        item_id: The item's id.
        revision: The revision to read at. With 0, :meth:`begin` uses the current one.
        timeout: Deadline of each request in seconds.

    Attributes:
        tries: The item's attempt record. Its ``mod_revision`` is 0 if none is stored.
        claim: The item's claim, if it has one.
    """

    def __init__(self, store: QueueStore, item_id: str, revision: int = 0, timeout: float | None = None) -> None:
        self._store = store
        self._id = plain_text(item_id)
        self._legacy_key = legacy_key(store, item_id)
        self._timeout = timeout
        self.revision = revision
        self.tries = Tries()
        self.claim: KeyValue | None = None

    async def begin(self, place: str = "", *, keys_only: bool = True) -> KeyValue | None:
        """Return the item if its id or its record leads to it. Knowing the ``place`` in the record saves a request."""
        store = self._store
        reads = [Get(key, revision=self.revision) for key in (store.tries_key(self._id), store.claim_key(self._id))]
        reads += [Get(key, keys_only=keys_only, revision=self.revision) for key in likely_keys(store, self._id, place)]
        result = await store.client.txn(then=reads, timeout=self._timeout)
        record, self.claim, *items = (result.range(index).first for index in range(len(reads)))
        self.revision = self.revision or result.revision
        self.tries = Tries.decode(await self._legacy_record() if record is None else record)
        item = next((item for item in items if item is not None), None)
        if item is None and self.tries.place not in ("", place):
            return await self.begin(self.tries.place, keys_only=keys_only)
        return item

    async def _legacy_record(self) -> KeyValue | None:
        """If the id is an enum member, return the attempt record that an older release stored for it, if any."""
        if self._legacy_key is None:
            return None
        record = (await self._store.client.range(self._legacy_key, revision=self.revision, timeout=self._timeout)).first
        return None if record is None or is_copy(record) else record

    async def near_record(self, priority: int) -> KeyValue | None:
        """Return the item if it is still where a put without a delay wrote it. Call :meth:`begin` first."""
        store = self._store
        written = self.tries.mod_revision
        found = await store.client.range(
            store.ready_key(priority, max(0, written - NEAR_REVISIONS), ""),
            range_end=store.ready_key(priority, written + 1, ""),
            min_mod_revision=written,
            max_mod_revision=written,
            revision=self.revision,
            timeout=self._timeout,
        )
        return next((item for item in found if id_in(item.key) == self._id), None)

    async def scan_unfinished(self) -> KeyValue | None:
        """Look among the keys that were written with the attempt record, and then among all possible ones."""
        origin = origin_of(self._id)
        parts = [self._part(DELAYED), self._part(READY if origin is None else f"{READY}{origin.priority:03d}/")]
        if written := self.tries.mod_revision:
            parts[:0] = [replace(part, min_mod_revision=written, max_mod_revision=written) for part in parts]
        for part in parts:
            if (found := await find_key(self._store.client, part, self._id, self._timeout)) is not None:
                return found
        return None

    async def scan_dead(self) -> KeyValue | None:
        """Look among the dead letters, unless :meth:`begin` has ruled that out."""
        is_untried = self.tries.mod_revision and not self.tries.count
        if is_untried or self.claim is not None or origin_of(self._id) is not None:
            return None
        return await find_key(self._store.client, self._part(DEAD), self._id, self._timeout)

    def _part(self, segment: str) -> Get:
        prefix = self._store.base + segment
        return Get(prefix, range_end=segment_end(prefix), revision=self.revision)


async def find_key(client: Client, where: Get, item_id: str, timeout: float | None = None) -> KeyValue | None:
    """Page through a range and return the first key that belongs to an item, without its value."""
    where = replace(where, keys_only=True, limit=PAGE_KEYS)
    while True:
        result = await client.txn(then=[where], timeout=timeout)
        page = result.range(0)
        found = next((item for item in page if id_in(item.key) == item_id), None)
        if found is not None or not page.more:
            return found
        where = replace(where, key=page[-1].raw_key + b"\0", revision=where.revision or result.revision)
