"""Summaries of unbounded collections: queue items, messages, results and dead letters. Counted, never listed."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvserver.limits import LOCATED_REVISIONS_MAX
from kvserver.proto.times_pb2 import LocateRequest
from recipes._runtime.denied_requests import if_permitted
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import KeyValue
from recipes.ctl.inventory.backlogs.consumer_lag import Lag, Shard, ShardRecord, add_revived, read_lags
from recipes.ctl.inventory.backlogs.group_state import ShardBacklog, dated_revisions, shard_backlogs
from recipes.ctl.inventory.backlogs.queue_retries import (
    RECENT_SECONDS,
    Retries,
    SavedFailures,
    may_be_retry,
    read_retries,
    recent_dead_letters,
)
from recipes.ctl.inventory.backlogs.queues import Claim
from recipes.ctl.inventory.reading.names import names_below
from recipes.errors import ClientError
from recipes.jobs.queue.keys import CLAIMS, DEAD, DELAYED, LAST_FAILURES, READY, id_in, is_parked, segment_end
from recipes.jobs.queue.status import QueueCounts, count_reads, counts_in
from recipes.jobs.queue.store import QueueStore, time_ms_in
from recipes.jobs.work.keys import results_prefix
from recipes.pubsub.consumer_group.losses.expired_messages import uncounted_losses
from recipes.pubsub.keys import DEAD_LETTERS, TopicKeys

logger = get_logger(__name__)

RETAINED_KEYS_MIN = 1000
"""The number of results or dead letters that triggers a warning if they never expire."""


class Retained(NamedTuple):
    """A count of retained results or dead letters.

    Attributes:
        size: The number of keys.
        is_unbounded: Whether there are many and they never expire.
    """

    size: int = 0
    is_unbounded: bool = False


@dataclass(slots=True)
class Backlog:
    """The counts of a queue, a pool or a topic.

    Attributes:
        is_empty: Whether none of the counted keys exists.
        items: A queue's item counts by state.
        oldest_ready: The create revision of its oldest unclaimed item without a delay, or 0.
        enqueued: When that item was enqueued, if its id says so.
        retries: Its failed jobs that have attempts left, and its latest failures.
        claims: Its oldest and its newest claim.
        read_at: When it was read.
        first_due: The due time of its first unclaimed delayed item, or of a task's stored schedules, in Unix time.
        valid_until: When this changes without a write, for example because a delayed item becomes due.
        kept: The dead letters of a queue, the results of a pool, or the stored schedules of a task.
        dead: The dead letters of a topic, by consumer group.
        lags: The lag of each consumer group.
        shards: Its shards with waiting messages.
        expired: The messages that each consumer group has lost to expiry, beyond its stored count.
        written: The Unix write time of each of :attr:`revisions`.
    """

    is_empty: bool = False
    items: QueueCounts = field(default_factory=QueueCounts)
    oldest_ready: int = 0
    enqueued: float = math.inf
    retries: Retries = field(default_factory=Retries)
    claims: tuple[Claim, ...] = ()
    read_at: float = field(default_factory=time.time)
    first_due: float = math.inf
    valid_until: float = math.inf
    kept: Retained = field(default_factory=Retained)
    dead: dict[str, Retained] = field(default_factory=dict)
    lags: dict[str, Lag] = field(default_factory=dict)
    shards: dict[str, list[ShardBacklog]] = field(default_factory=dict)
    expired: dict[str, int] = field(default_factory=dict)
    written: dict[int, float] = field(default_factory=dict)

    @property
    def revisions(self) -> list[int]:
        """The revisions whose age is reported."""
        claimed = (claim.revision for claim in self.claims)
        waiting = dated_revisions(shard for shards in self.shards.values() for shard in shards)
        return sorted({self.oldest_ready, *claimed, *waiting} - {0})

    def age(self, revision: int, now: float) -> float | None:
        """Return the seconds since one of :attr:`revisions` was written, or None if that is unknown."""
        return max(0.0, now - self.written[revision]) if revision in self.written else None

    def waiting_seconds(self, now: float) -> float:
        """Return for how long a queue's oldest queued job has waited, or 0."""
        return max(0.0, now - min(self.written.get(self.oldest_ready, self.enqueued), self.first_due))


async def written_by(client: Client, revisions: Sequence[int]) -> dict[int, float]:
    """Return upper bounds of the write times of revisions, on the local clock. Empty if the servers record no times."""
    found = {}
    for start in range(0, len(revisions), LOCATED_REVISIONS_MAX):
        some = revisions[start : start + LOCATED_REVISIONS_MAX]
        try:
            answer = await client.rpc.locate(LocateRequest(revisions=some))
        except ClientError as error:
            # Give up on the revision times. The Locate RPC is specific to kvserver, so it fails on etcd and behind a
            # proxy that forwards only etcd's RPCs.
            logger.debug("revision times are unavailable, so ages count from now: %s", error)
            break
        ahead = time.time() - answer.present.unix_ms / 1000
        for revision, bracket in zip(some, answer.of_revisions, strict=True):
            if bracket.HasField("later"):
                found[revision] = bracket.later.unix_ms / 1000 + ahead
    return found


async def count_retained(client: Client, prefix: str, size: int | None = None) -> Retained:
    """Count the results or dead letters under a prefix, and sample one key to see whether they expire.

    Pass ``size`` if the count is already known.
    """
    if size is None:
        size = (await client.range(prefix, prefix=True, count_only=True)).count
    if size < RETAINED_KEYS_MIN:
        return Retained(size)
    sample = (await client.range(prefix, prefix=True, limit=1)).first
    return Retained(size, sample is not None and not sample.lease_id)


async def queue_backlog(client: Client, name: str) -> Backlog:
    """Return the backlog of a queue."""
    store = QueueStore(client, name)
    base = store.base
    began_ms = int(time.time() * 1000)
    found = await client.txn(then=[*count_reads(store, began_ms), Get(base + CLAIMS, prefix=True, sort_by="create")])
    claims = found.range(-1)
    items = counts_in(found, claims)
    backlog = Backlog(not (items.queued or items.delayed or items.running or items.dead), items)
    backlog.kept = await count_retained(client, base + DEAD, items.dead)
    if held := [claim for claim in claims if not is_parked(claim)]:
        backlog.claims = Claim.of(held[0]), Claim.of(held[-1])
    dead = await recent_dead_letters(store, items.dead, began_ms / 1000)
    backlog.valid_until = min((tries.dead_at + RECENT_SECONDS for tries in dead), default=math.inf)
    saved = SavedFailures.decode(await client.get(base + LAST_FAILURES))
    if items.unclaimed or dead or saved.attempts:
        backlog.retries = await read_retries(store, began_ms, dead, saved)
    if items.queued:
        claimed = {id_in(claim.key) for claim in claims}
        if (oldest := await _oldest_ready(client, base, claimed)) is not None:
            backlog.oldest_ready = oldest.create_revision
            if not may_be_retry(store, oldest.key):
                backlog.enqueued = time_ms_in(id_in(oldest.key)) / 1000 or math.inf
        if items.delayed_keys:
            backlog.first_due = await _first_due(client, base, 0, claimed)
    if items.delayed:
        backlog.valid_until = min(backlog.valid_until, await _first_due(client, base, began_ms + 1, ()))
    return backlog


async def _oldest_ready(client: Client, base: str, claimed: Collection[str]) -> KeyValue | None:
    """Return the oldest ready item, by reading the head of each priority."""
    ready = base + READY
    start = ready
    heads: dict[str, KeyValue] = {}
    while True:
        page = await client.range(start, range_end=segment_end(base + READY), limit=len(claimed) + 1, keys_only=True)
        priority = ""
        for item in page:
            priority = item.key.removeprefix(ready).partition("/")[0]
            if priority.isdecimal() and id_in(item.key) not in claimed:
                heads.setdefault(priority, item)
            start = f"{item.key}\0"
        if not page.more:
            return min(heads.values(), key=lambda item: item.create_revision, default=None)
        if priority in heads:
            # Skip the remaining keys of this priority. "0" is the character after "/" in ASCII.
            start = max(start, f"{ready}{priority}0")


async def _first_due(client: Client, base: str, from_ms: int, claimed: Collection[str]) -> float:
    delayed = base + DELAYED
    page = await client.range(
        f"{delayed}{from_ms:014d}", range_end=segment_end(base + DELAYED), limit=len(claimed) + 1, keys_only=True
    )
    dues = (item.key.removeprefix(delayed).partition("/")[0] for item in page if id_in(item.key) not in claimed)
    return next((int(due) / 1000 for due in dues if due.isdecimal()), math.inf)


async def pool_backlog(client: Client, name: str) -> Backlog:
    """Count the results of a pool."""
    results = await count_retained(client, results_prefix(name))
    return Backlog(not results.size, kept=results)


async def topic_backlog(client: Client, name: str, shards: Mapping[Shard, ShardRecord]) -> Backlog:
    """Return the lags and dead letters of a topic's consumer groups, as far as the user may read them."""
    keys = TopicKeys(name)
    dead = f"{DEAD_LETTERS}{name}/"
    lags = await if_permitted(read_lags(client, keys, shards), {})
    backlog = Backlog()
    for shard, lag in lags.items():
        backlog.lags.setdefault(shard.group, Lag()).add(lag.messages, lag.oldest)
    await if_permitted(add_revived(client, keys, lags), None)
    backlog.shards = shard_backlogs(shards, lags)
    for group in {*(shard.group for shard in shards), *await if_permitted(names_below(client, dead), [])}:
        if (retained := await if_permitted(count_retained(client, f"{dead}{group}/"), Retained())).size:
            backlog.dead[group] = retained
    if shards:
        backlog.expired = await if_permitted(uncounted_losses(client, keys), {})
    if not (backlog.dead or shards):
        backlog.is_empty = not (await client.range(keys.messages, prefix=True, count_only=True)).count
    return backlog
