"""Work queues: their names, counts, claims and recent activity."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.types import KeyValue, WatchEvent
from recipes.ctl.inventory.reading.names import PAGE_KEYS, names_below
from recipes.errors import CompactedError
from recipes.jobs.queue.keys import (
    CLAIMS,
    DEAD,
    DELAYED,
    QUEUES,
    READY,
    TRIES,
    id_in,
    is_parked,
    queue_base,
)
from recipes.jobs.queue.status import QueueCounts, read_counts
from recipes.jobs.queue.store import QueueStore
from recipes.jobs.work.keys import POOLS, RESULTS, inboxes_range

CLAIMS_MAX = 100
"""The maximum number of claims to read."""

WATCH_SECONDS = 0.5
"""How long a listing waits for a sign of life before it reports that a queue has no worker, or is failing."""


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

    @classmethod
    def of(cls, item: KeyValue) -> Claim:
        """Parse a claim's key."""
        return cls(id_in(item.key), item.value.decode(errors="replace"), item.lease_id, item.create_revision)

    @property
    def owner(self) -> str:
        """The consumer's name without the claim's random suffix."""
        return self.worker.rpartition(" ")[0] or self.worker


async def queue_names(client: Client, *, inboxes: bool = False) -> list[str]:
    """Return the names of all queues, by default without the inboxes of workers."""
    names = await names_below(client, QUEUES)
    if inboxes:
        return names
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
    """Return the 100 oldest claims of a queue, without those of parked jobs."""
    limit = CLAIMS_MAX
    while True:
        found = await client.range(queue_base(queue) + CLAIMS, prefix=True, sort_by="create", limit=limit)
        held = [item for item in found if not is_parked(item)]
        if len(held) >= CLAIMS_MAX or not found.more:
            return list(map(Claim.of, held[:CLAIMS_MAX]))
        limit *= 4


class AckDetector:
    """Recognizes acknowledgements in the watch events of queues.

    Only an acknowledgement deletes a job's claim, its item and its attempt record in this order, in one revision and
    with nothing between them. Dropping or cancelling a job deletes no claim first, and a failure writes the item again.
    """

    def __init__(self) -> None:
        self._deleted: deque[tuple[str, int]] = deque(maxlen=3)

    def completes_ack(self, key: str, revision: int, *, is_deletion: bool) -> bool:
        """Take the next event, and return whether it is the last one of an acknowledgement."""
        if not is_deletion:
            self._deleted.clear()
            return False
        self._deleted.append((key, revision))
        base = key.removesuffix(TRIES + id_in(key))
        if len(self._deleted) < 3 or base == key:
            return False
        claim, (item, _), _ = self._deleted
        return claim == (base + CLAIMS + id_in(key), revision) and item.startswith((base + READY, base + DELAYED))


async def is_being_claimed(client: Client, queue: str) -> bool:
    """Return whether a queue has a claim, or gets one within a moment."""
    prefix = queue_base(queue) + CLAIMS
    found = await client.range(prefix, prefix=True, count_only=True)
    return found.count > 0 or await _first_event(client, prefix, found.revision, lambda _: True, puts=True) > 0


async def has_succeeded(client: Client, queue: str, after: int) -> bool:
    """Return whether a job of a queue was acknowledged after a revision."""
    acks = AckDetector()

    def is_ack(event: WatchEvent) -> bool:
        return acks.completes_ack(event.key, event.revision, is_deletion=event.is_delete)

    # Search the deletions first, because the puts carry the values of all new jobs. Then confirm the result with the
    # puts: on a full store, a failure deletes the same three keys, and differs only by a put between them.
    found = await _first_event(client, queue_base(queue), after, is_ack, puts=False)
    return found > 0 and await _first_event(client, queue_base(queue), found - 1, is_ack, puts=True) > 0


async def _first_event(
    client: Client, prefix: str, after: int, matches: Callable[[WatchEvent], bool], *, puts: bool
) -> int:
    """Return the revision of the first matching event after a revision, or 0 if none arrives within a moment."""
    try:
        async with asyncio.timeout(WATCH_SECONDS):
            while True:
                try:
                    async with client.watch(prefix, prefix=True, start_revision=after + 1, puts=puts) as events:
                        async for event in events:
                            if matches(event):
                                return event.revision
                    return 0
                except CompactedError as error:
                    after = max(after + 1, error.compact_revision)
    except TimeoutError:
        return 0
