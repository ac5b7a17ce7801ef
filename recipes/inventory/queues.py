"""Work queues: item counts, claims and dead letters."""

from __future__ import annotations

import time
from dataclasses import dataclass

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.inventory.names import PAGE_KEYS, names_below
from recipes.jobs.queue.keys import (
    CLAIMS,
    COUNTED_SEGMENTS,
    DEAD,
    DELAYED,
    QUEUES,
    READY,
    TRIES,
    id_in,
    queue_base,
    segment_end,
)
from recipes.jobs.queue.queue import DEAD_ITEMS_MAX, Queue, QueueItem, QueueStats
from recipes.jobs.queue.store import Tries
from recipes.jobs.work.keys import POOLS, RESULTS, inboxes_range

CLAIMS_MAX = 100
"""The maximum number of claims to read."""


@dataclass(frozen=True, slots=True)
class Claim:
    """A consumer's claim on an item.

    Attributes:
        item: The item's ID.
        worker: The consumer's name.
        lease_id: The claim's lease.
        revision: The claim's create revision.
    """

    item: str
    worker: str
    lease_id: int
    revision: int


@dataclass(frozen=True, slots=True)
class QueueCounts:
    """Item counts by state. Unlike in :class:`~recipes.jobs.queue.queue.QueueStats`, the states do not overlap.

    Attributes:
        waiting: Ready items: due and unclaimed.
        later: Delayed items that are not due yet.
        in_work: Claimed items.
        failed: Dead letters.
        idle_consumers: Consumers waiting for an item.
    """

    waiting: int
    later: int
    in_work: int
    failed: int
    idle_consumers: int

    @classmethod
    def of(cls, unfinished: int, later: int, claimed: int, dead: int, idle_consumers: int) -> QueueCounts:
        """Derive the item counts from key counts. Claimed items count as due, regardless of the local clock."""
        free = max(0, unfinished - claimed)
        return cls(max(0, free - later), min(free, later), claimed, dead, idle_consumers)


async def read_counts(client: Client, queue: str) -> QueueCounts:
    """Return a queue's item counts by state."""
    base = queue_base(queue)
    reads = [Get(base + part, prefix=True, count_only=True) for part in COUNTED_SEGMENTS]
    reads.append(
        Get(
            f"{base}{DELAYED}{int(time.time() * 1000) + 1:014d}", range_end=segment_end(base + DELAYED), count_only=True
        )
    )
    result = await client.txn(then=reads)
    ready, delayed, claimed, dead, idle, later = (result.range(place).count for place in range(len(reads)))
    return QueueCounts.of(ready + delayed, later, claimed, dead, idle)


async def queue_names(client: Client) -> list[str]:
    """Return the names of all queues, without the inboxes of workers."""
    names = await names_below(client, QUEUES)
    pools = await pool_names(client) if any("@" in name for name in names) else ()
    return [name for name in names if "@" not in name or name.partition("@")[0] not in pools]


async def pool_names(client: Client) -> list[str]:
    """Return the names of all pools."""
    return sorted({name for root in (POOLS, RESULTS) for name in await names_below(client, root)})


async def work_queues(client: Client) -> list[tuple[str, QueueStats]]:
    """Return all queues with their statistics."""
    return [(name, await Queue(client, name).stats()) for name in await queue_names(client)]


async def inboxes(client: Client, pool: str) -> dict[str, QueueCounts]:
    """Return the inboxes of a pool that hold jobs or dead letters, by worker."""
    (root, end), found = inboxes_range(pool), {}
    start = root
    while True:
        page = await client.range(start, range_end=end, limit=PAGE_KEYS, keys_only=True)
        for item in page:
            worker, _, rest = item.key.removeprefix(root).partition("/")
            if worker not in found and rest.startswith((READY, DELAYED, DEAD)):
                found[worker] = await read_counts(client, f"{pool}@{worker}")
            start = f"{root}{worker}0" if worker in found and rest else item.key + "\0"
        if not page.more:
            return found


async def claims(client: Client, queue: str) -> list[Claim]:
    """Return the 100 oldest claims of a queue."""
    found = await client.range(queue_base(queue) + CLAIMS, prefix=True, sort_by="create", limit=CLAIMS_MAX)
    return [
        Claim(item.key.rpartition("/")[2], item.value.decode(errors="replace"), item.lease_id, item.create_revision)
        for item in found
    ]


async def dead_letters(client: Client, queue: str, after: str = "") -> tuple[list[tuple[QueueItem, int]], str]:
    """Return a page of dead letters with their Unix times, and the ``after`` cursor of the next page or ""."""
    dead = queue_base(queue) + DEAD
    page = await client.range(f"{dead}{after}\0", range_end=f"{dead[:-1]}0", limit=DEAD_ITEMS_MAX)
    records = await client.txn(then=[Get(queue_base(queue) + TRIES + id_in(item.key)) for item in page])
    letters, last = [], ""
    for place, item in enumerate(page):
        last, tries = item.key.removeprefix(dead), Tries.decode(records.range(place).first)
        letter = QueueItem._of(id_in(last), item.value, int(last.partition("/")[0]), tries)
        letters.append((letter, tries.dead_at))
    return letters, last if page.more else ""
