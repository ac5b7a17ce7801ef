"""Work queues: item counts, claims and dead letters."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.inventory.access import if_permitted
from recipes.inventory.names import PAGE_KEYS, names_below
from recipes.jobs.queue.dead_letter_hook import dead_item
from recipes.jobs.queue.keys import (
    CLAIMS,
    COUNTED_SEGMENTS,
    DEAD,
    DELAYED,
    PAUSED,
    QUEUES,
    READY,
    TRIES,
    id_in,
    queue_base,
    segment_end,
)
from recipes.jobs.queue.pause import Pause
from recipes.jobs.queue.queue import DEAD_ITEMS_MAX, QueueItem, QueueStats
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
        pause: The queue's pause, or None if it is running.
    """

    waiting: int
    later: int
    in_work: int
    failed: int
    idle_consumers: int
    pause: Pause | None = None

    @property
    def is_unattended(self) -> bool:
        """Whether items are ready, and no consumer holds one or waits for one."""
        return self.waiting > 0 and not (self.in_work or self.idle_consumers)

    @classmethod
    def of(cls, unfinished: int, later: int, claimed: int, dead: int, idle_consumers: int) -> QueueCounts:
        """Derive the item counts from key counts. Claimed items count as due, regardless of the local clock."""
        free = max(0, unfinished - claimed)
        return cls(max(0, free - later), min(free, later), claimed, dead, idle_consumers)


async def read_counts(client: Client, queue: str) -> QueueCounts:
    """Return a queue's item counts by state."""
    return (await read_queue(client, queue))[1]


async def read_queue(client: Client, queue: str) -> tuple[QueueStats, QueueCounts]:
    """Return a queue's key counts, and the item counts that follow from them."""
    base = queue_base(queue)
    reads = [Get(base + part, prefix=True, count_only=True) for part in COUNTED_SEGMENTS]
    reads.append(
        Get(
            f"{base}{DELAYED}{int(time.time() * 1000) + 1:014d}", range_end=segment_end(base + DELAYED), count_only=True
        )
    )
    result = await client.txn(then=[*reads, Get(base + PAUSED)])
    ready, delayed, claimed, dead, idle, later = (result.range(place).count for place in range(len(reads)))
    counts = QueueCounts.of(ready + delayed, later, claimed, dead, idle)
    pause = Pause.decode(result.range(len(reads)).first)
    return QueueStats(ready, delayed, claimed, dead, idle), replace(counts, pause=pause)


async def queue_names(client: Client) -> list[str]:
    """Return the names of all queues, without the inboxes of workers."""
    names = await names_below(client, QUEUES)
    pools = await if_permitted(pool_names(client), []) if any("@" in name for name in names) else ()
    return [name for name in names if "@" not in name or name.partition("@")[0] not in pools]


async def pool_names(client: Client) -> list[str]:
    """Return the names of all pools."""
    return sorted({name for root in (POOLS, RESULTS) for name in await names_below(client, root)})


async def read_queues(client: Client, names: Sequence[str]) -> dict[str, tuple[QueueStats, QueueCounts]]:
    """Return the counts of these queues, except those of which the user may read only a part."""
    found = {name: await if_permitted(read_queue(client, name), None) for name in names}
    return {name: counts for name, counts in found.items() if counts is not None}


async def inboxes(client: Client, pool: str) -> dict[str, QueueCounts]:
    """Return the inboxes of a pool that hold jobs or dead letters, by worker."""
    root, end = inboxes_range(pool)
    found = {}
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
    letters = []
    last = ""
    for place, item in enumerate(page):
        last = item.key.removeprefix(dead)
        tries = Tries.decode(records.range(place).first)
        letter = dead_item(item, tries)
        letters.append((letter, tries.dead_at))
    return letters, last if page.more else ""
