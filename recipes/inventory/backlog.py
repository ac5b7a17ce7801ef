"""Summaries of what can be arbitrarily many: queue items, messages, results, dead letters. Counted, never listed."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar

from kvserver.errors import Code
from kvserver.limits import LOCATED_REVISIONS_MAX
from kvserver.proto.times_pb2 import LocateRequest
from recipes.client.client import Client
from recipes.errors import ClientError
from recipes.inventory.consumer_lag import Lag, Shard, read_lags
from recipes.inventory.names import names_below
from recipes.inventory.queues import QueueCounts, read_counts
from recipes.jobs.queue.keys import CLAIMS, DEAD, DELAYED, READY, id_in, queue_base, segment_end
from recipes.jobs.work.keys import results_prefix
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import DEAD_LETTERS, TopicKeys

logger = logging.getLogger(__name__)

T = TypeVar("T")

PILE_KEYS_MIN = 1000
"""Results or dead letters that are worth a warning if they never expire."""


class Pile(NamedTuple):
    """Results or dead letters.

    Attributes:
        size: How many there are.
        is_unbounded: Whether they are many, and have no expiry.
    """

    size: int = 0
    is_unbounded: bool = False


@dataclass(slots=True)
class Backlog:
    """The counted part of a queue, a pool or a topic.

    Attributes:
        is_empty: Whether none of the counted keys exists.
        items: How many items of a queue are in which state.
        oldest_ready: The create revision of its oldest unclaimed item without a delay, 0 for none.
        first_due: When its first unclaimed delayed item is or was due, in seconds since 1970.
        valid_until: When the counts change without a write, because an item becomes due.
        kept: The dead letters of a queue, or the results of a pool.
        dead: The dead letters of a topic, by consumer group.
        lags: The lag of each consumer group.
        written: When the revisions named here were written, in seconds since 1970.
    """

    is_empty: bool = False
    items: QueueCounts = field(default_factory=lambda: QueueCounts(0, 0, 0, 0, 0))
    oldest_ready: int = 0
    first_due: float = math.inf
    valid_until: float = math.inf
    kept: Pile = field(default_factory=Pile)
    dead: dict[str, Pile] = field(default_factory=dict)
    lags: dict[str, Lag] = field(default_factory=dict)
    written: dict[int, float] = field(default_factory=dict)

    @property
    def revisions(self) -> list[int]:
        """The revisions whose age is reported."""
        return sorted({self.oldest_ready, *(lag.oldest for lag in self.lags.values())} - {0})


async def if_permitted(read: Awaitable[T], default: T) -> T:
    """Return the result of a read, or the default if the user may not read those keys."""
    try:
        return await read
    except ClientError as error:
        if error.code != Code.PERMISSION_DENIED:
            raise
        return default


async def written_by(client: Client, revisions: Sequence[int]) -> dict[int, float]:
    """Return by when revisions were written, on this machine's clock; nothing where the servers keep no times."""
    found = {}
    for start in range(0, len(revisions), LOCATED_REVISIONS_MAX):
        some = revisions[start : start + LOCATED_REVISIONS_MAX]
        try:
            answer = await client.rpc.locate(LocateRequest(revisions=some))
        except ClientError as error:  # genuine etcd, or a proxy that passes only its calls
            logger.debug("ages count from now on: %s", error)
            break
        ahead = time.time() - answer.present.unix_ms / 1000
        for revision, bracket in zip(some, answer.of_revisions, strict=True):
            if bracket.HasField("later"):
                found[revision] = bracket.later.unix_ms / 1000 + ahead
    return found


async def read_pile(client: Client, prefix: str, size: int | None = None) -> Pile:
    """Return the results or dead letters below a prefix. One of them is sampled for its lease.

    Args:
        client: The client.
        prefix: The prefix.
        size: How many there are, if the caller has counted them.
    """
    if size is None:
        size = (await client.range(prefix, prefix=True, count_only=True)).count
    if size < PILE_KEYS_MIN:
        return Pile(size)
    sample = (await client.range(prefix, prefix=True, limit=1)).first
    return Pile(size, sample is not None and not sample.lease_id)


async def queue_backlog(client: Client, name: str) -> Backlog:
    """Return the backlog of a queue."""
    base = queue_base(name)
    began_ms = int(time.time() * 1000)
    items = await read_counts(client, name)
    backlog = Backlog(not (items.waiting or items.later or items.in_work or items.failed), items)
    backlog.kept = await read_pile(client, base + DEAD, items.failed)
    if items.waiting:
        claimed = {id_in(claim.key) for claim in await client.range(base + CLAIMS, prefix=True, keys_only=True)}
        backlog.oldest_ready = await _oldest_ready(client, base, claimed)
        backlog.first_due = await _first_due(client, base, 0, claimed)
    if items.later:
        backlog.valid_until = await _first_due(client, base, began_ms + 1, ())
    return backlog


async def _oldest_ready(client: Client, base: str, claimed: Collection[str]) -> int:
    """Read the head of each priority: its first unclaimed item is its oldest."""
    start = ready = base + READY
    heads: dict[str, int] = {}
    while True:
        page = await client.range(start, range_end=segment_end(base + READY), limit=len(claimed) + 1, keys_only=True)
        priority = ""
        for item in page:
            priority = item.key.removeprefix(ready).partition("/")[0]
            if priority.isdecimal() and id_in(item.key) not in claimed:
                heads.setdefault(priority, item.create_revision)
            start = f"{item.key}\0"
        if not page.more:
            return min(heads.values(), default=0)
        if priority in heads:
            start = max(start, f"{ready}{priority}0")  # "0" sorts after "/"


async def _first_due(client: Client, base: str, from_ms: int, claimed: Collection[str]) -> float:
    delayed = base + DELAYED
    page = await client.range(
        f"{delayed}{from_ms:014d}", range_end=segment_end(base + DELAYED), limit=len(claimed) + 1, keys_only=True
    )
    dues = (item.key.removeprefix(delayed).partition("/")[0] for item in page if id_in(item.key) not in claimed)
    return next((int(due) / 1000 for due in dues if due.isdecimal()), math.inf)


async def pool_backlog(client: Client, name: str) -> Backlog:
    """Return the results of a pool."""
    results = await read_pile(client, results_prefix(name))
    return Backlog(not results.size, kept=results)


async def topic_backlog(client: Client, name: str, shards: Mapping[Shard, ShardProgress]) -> Backlog:
    """Return the lags and dead letters of a topic's consumer groups, as far as the user may read them."""
    keys, dead = TopicKeys(name), f"{DEAD_LETTERS}{name}/"
    backlog = Backlog()
    for shard, lag in (await if_permitted(read_lags(client, keys, shards), {})).items():
        backlog.lags.setdefault(shard.group, Lag()).add(lag.messages, lag.oldest)
    for group in {*(shard.group for shard in shards), *await if_permitted(names_below(client, dead), [])}:
        if (pile := await if_permitted(read_pile(client, f"{dead}{group}/"), Pile())).size:
            backlog.dead[group] = pile
    if not (backlog.dead or shards):
        backlog.is_empty = not (await client.range(keys.messages, prefix=True, count_only=True)).count
    return backlog
