"""Enforcing ``max_items`` among concurrent producers.

A txn cannot compare a count of keys, but it can compare how often a key was written. So every bounded put also writes a
counter key. A producer reads the number of items together with the counters' versions, and makes its put conditional on
the versions having grown by no more than the room that it saw. Producers therefore conflict only near the limit.

Batches have a counter of their own, in which each write stands for a batch of the largest size.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from recipes.client.txn import Compare, Get, Put, Version
from recipes.errors import QueueFullError
from recipes.jobs.queue.keys import ADMITTED, DELAYED, READY
from recipes.jobs.queue.store import QueueStore

BATCH_ITEMS_MAX = 100
"""Maximum items per batch, within the limit of 128 operations per txn."""

BATCH_BYTES_MAX = 1024 * 1024
"""With the largest headers on each item, a batch of this payload size still fits the default request limit."""


def split_into_batches(values: Iterable[bytes]) -> list[list[bytes]]:
    """Split payloads into the fewest consecutive batches that ``put_many`` and the servers accept.

    >>> [len(batch) for batch in split_into_batches([b"x"] * 150 + [bytes(BATCH_BYTES_MAX)] * 2)]
    [100, 50, 1, 1]
    """
    batches: list[list[bytes]] = []
    size = 0
    for value in values:
        size += len(value)
        if not batches or len(batches[-1]) == BATCH_ITEMS_MAX or size > BATCH_BYTES_MAX:
            batches.append([])
            size = len(value)
        batches[-1].append(value)
    return batches


@dataclass(frozen=True, slots=True)
class Usage:
    """A queue's item count and counter versions at one revision."""

    items: int
    singles: int
    batches: int
    revision: int


class Capacity:
    """Enforces a queue's ``max_items`` for one producer."""

    def __init__(self, store: QueueStore, max_items: int) -> None:
        self.max_items = max_items
        self._store = store
        self._singles = f"{store.base}{ADMITTED}singles"
        self._batches = f"{store.base}{ADMITTED}batches"

    async def read(self, timeout: float) -> Usage:
        """Count the unfinished items."""
        store = self._store
        counts = [Get(store.base + part, prefix=True, count_only=True) for part in (READY, DELAYED)]
        found = await store.client.txn(then=[*counts, Get(self._singles), Get(self._batches)], timeout=timeout)
        singles, batches = (sum(counter.version for counter in found.range(index)) for index in (2, 3))
        return Usage(found.range(0).count + found.range(1).count, singles, batches, found.revision)

    def admission(self, usage: Usage, count: int) -> tuple[list[Compare], Put] | None:
        """Return the conditions and the write that admit ``count`` more items; None if there is no room."""
        spare = self.max_items - usage.items - count
        if spare < 0:
            return None
        batches = spare // 2 // BATCH_ITEMS_MAX
        singles = spare - batches * BATCH_ITEMS_MAX
        when = [
            Version(self._singles) < usage.singles + singles + 1,
            Version(self._batches) < usage.batches + batches + 1,
        ]
        return when, Put(self._singles if count == 1 else self._batches, "")

    def full(self, usage: Usage) -> QueueFullError:
        """Return the error to raise when the queue is full."""
        return QueueFullError(
            f"queue {self._store.name!r} is full: {usage.items} items are unfinished, and max_items={self.max_items}; "
            "nothing was stored. Retry later, or add workers"
        )
