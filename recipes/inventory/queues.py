"""Work queues: item counts, claims and dead letters."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.inventory.access import if_permitted
from recipes.inventory.names import PAGE_KEYS, names_below
from recipes.jobs.queue.dead_letter_hook import dead_item
from recipes.jobs.queue.keys import (
    CLAIMS,
    DEAD,
    DELAYED,
    QUEUES,
    READY,
    TRIES,
    id_in,
    queue_base,
)
from recipes.jobs.queue.queue import DEAD_ITEMS_MAX, QueueItem
from recipes.jobs.queue.status import QueueCounts, read_counts
from recipes.jobs.queue.store import QueueStore, Tries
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


async def queue_names(client: Client) -> list[str]:
    """Return the names of all queues, without the inboxes of workers."""
    names = await names_below(client, QUEUES)
    pools = await if_permitted(pool_names(client), []) if any("@" in name for name in names) else ()
    return [name for name in names if "@" not in name or name.partition("@")[0] not in pools]


async def pool_names(client: Client) -> list[str]:
    """Return the names of all pools."""
    return sorted({name for root in (POOLS, RESULTS) for name in await names_below(client, root)})


async def read_queues(client: Client, names: Sequence[str]) -> dict[str, QueueCounts]:
    """Return the counts of these queues, except those of which the user may read only a part."""
    found = {name: await if_permitted(read_counts(QueueStore(client, name)), None) for name in names}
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
                found[worker] = await read_counts(QueueStore(client, f"{pool}@{worker}"))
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
