"""Finds a queue item by id.

Keys sort in delivery order, and there is no index by id. The search first tries the original key encoded in the id,
then the keys written in the same txn as the attempt record (items with a custom id or a pending retry), and only then
all possible keys.
"""

from __future__ import annotations

from dataclasses import replace

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import KeyValue
from recipes.jobs.queue.keys import DEAD, DELAYED, READY, id_in, segment_end
from recipes.jobs.queue.store import ItemPosition, Origin, QueueStore, Tries

PAGE_KEYS = 5000
"""Keys read per request."""


class Search:
    """Searches for one item at a fixed revision, so that an item that moves concurrently is not missed.

    Args:
        store: The queue.
        item_id: The item's id.
        revision: The revision to read at. With 0, :meth:`begin` uses the current one.
        timeout: Deadline of each request in seconds.

    Attributes:
        origin: The position encoded in the id, or None for a custom id.
        tries: The item's attempt record. Its ``mod_revision`` is 0 if none is stored.
        claimed: Whether a consumer holds the item.
        unmoved: The item, if it is still at its original key.
    """

    def __init__(self, store: QueueStore, item_id: str, revision: int = 0, timeout: float | None = None) -> None:
        self._store = store
        self._id = item_id
        self._revision = revision
        self._timeout = timeout
        self.origin = Origin.of(item_id) or Origin.of(item_id.rpartition("-")[0])  # an item of a batch
        self.tries = Tries()
        self.claimed = False
        self.unmoved: KeyValue | None = None

    async def begin(self) -> None:
        """Read the keys that can be derived from the id."""
        store, revision = self._store, self._revision
        reads = [Get(key, revision=revision) for key in (store.tries_key(self._id), store.claim_key(self._id))]
        if self.origin is not None:
            reads.append(Get(store.origin_key(self.origin, self._id), keys_only=True, revision=revision))
        result = await store.client.txn(then=reads, timeout=self._timeout)
        self._revision = revision or result.revision
        self.tries, self.claimed = Tries.decode(result.range(0).first), bool(result.range(1))
        self.unmoved = None if self.origin is None else result.range(2).first

    async def place(self) -> ItemPosition | None:
        """Return the item's position, or None if it is not in the queue."""
        store, origin, written = self._store, self.origin, self.tries.mod_revision
        ready = self._part(READY if origin is None else f"{READY}{origin.priority:03d}/")
        parts = [self._part(DELAYED), ready]
        if written:
            parts[:0] = [replace(part, min_mod_revision=written, max_mod_revision=written) for part in parts]
        found = self.unmoved
        while found is None and parts:
            found = await find_key(store.client, parts.pop(0), self._id, self._timeout)
        return None if found is None else store.place(found.key, found.create_revision)

    async def is_dead(self) -> bool:
        """Return whether the item is a dead letter."""
        if self.claimed or self.unmoved is not None:
            return False
        if self.tries.mod_revision and not self.tries.count:  # a full store may have a dead letter without a record
            return False
        if self.origin is None:
            dead = replace(self._part(DEAD), min_mod_revision=self.tries.mod_revision)
        else:
            dead = Get(self._store.dead_key(self.origin.priority, self._id), revision=self._revision)
        return await find_key(self._store.client, dead, self._id, self._timeout) is not None

    def _part(self, segment: str) -> Get:
        return Get(
            self._store.base + segment, range_end=segment_end(self._store.base + segment), revision=self._revision
        )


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
