"""Counts the messages that expired before a consumer group had handled them.

No client takes part in an expiry. The next publisher or member *folds* the expired time buckets into the topic's floor
and charges the groups, as :mod:`~recipes.pubsub.consumer_group.losses.lost_messages` describes. Until then, monitoring
adds :func:`uncounted_losses` to the stored counts.

While the store's history has the messages, they are listed and the count is exact. After a compaction, it is the
offsets that the group's records list as pending, plus the messages after its furthest shard. In the one bucket in which
the group stopped, those are interpolated. So are the messages of parked keys.

A member's role may forbid the fold. It then charges only its own group, and stores up to which offset.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial

from kvserver.errors import Code
from recipes.client.client import Client
from recipes.client.txn import Delete, ModRevision, Put, Txn
from recipes.client.types import KeyValue
from recipes.errors import ClientError, CompactedError
from recipes.pubsub.consumer_group.losses.lost_messages import (
    commit_and_charge,
    count_lost,
    group_progress,
    unhandled_among,
)
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_state import RetentionState, read_state

FOLDED_BUCKETS = 50
"""Expired buckets that are removed in one txn. Each takes two of its 128 operations."""

PAGE_KEYS = 10_000
"""Expired messages listed per request."""

RESTORE_GAP_REVISIONS = 1_000_000_000
"""A bucket that spans this many revisions has probably seen a restore, which skips revisions."""


async def fold_expired(client: Client, keys: TopicKeys, *, group: str = "") -> None:
    """Count the expired messages. A member of ``group`` calls this before its offsets move past them."""
    while (state := await read_state(client, keys)).expired:
        try:
            await fold(client, state)
        except ClientError as error:
            if not group or error.code != Code.PERMISSION_DENIED:
                raise
            await _charge_own_group(client, state, group)
            return


async def fold(
    client: Client, state: RetentionState, floor_lease: int | None = None, timeout: float | timedelta | None = None
) -> None:
    """Raise the floor past the expired buckets, delete their keys, and add to each group's count of lost messages."""
    keys = state.keys
    if not state.expired:
        return
    # Also remove leftover batch counters. An older topic may still have them for buckets whose expiry was already
    # processed.
    stale = {bucket.key for bucket in state.expired} | keys.batched_messages(state.buckets).keys()
    removed = sorted(bucket for bucket in stale if state.get(f"{bucket}/live") is None)[:FOLDED_BUCKETS]
    txn = Txn(
        when=[ModRevision(keys.floor) == state.floor_revision],
        then=[
            Put(keys.floor, str(keys.gone(state.floor, state.buckets)), lease=floor_lease),
            *(Delete(bucket) for bucket in removed),
            *(Delete(f"{bucket}/", prefix=True) for bucket in removed),
        ],
    )
    result, owed = await commit_and_charge(client, keys, txn, partial(_losses, client, state), timeout)
    await count_lost(client, keys, owed, result.revision)


async def uncounted_losses(client: Client, keys: TopicKeys) -> dict[str, int]:
    """Return, by group, the expired and unhandled messages that its stored count does not include yet."""
    state = await read_state(client, keys)
    return await _losses(client, state, 0) if state.expired else {}


async def _charge_own_group(client: Client, state: RetentionState, group: str) -> None:
    keys = state.keys
    marker = keys.expiry_counted(group)
    txn = Txn(
        when=[ModRevision(marker) < state.revision + 1, ModRevision(keys.floor) == state.floor_revision],
        then=[Put(marker, str(max(bucket.mod_revision for bucket in state.expired)))],
    )
    result, owed = await commit_and_charge(client, keys, txn, partial(_losses, client, state, only=group))
    await count_lost(client, keys, owed, result.revision)


async def _losses(client: Client, state: RetentionState, revision: int, *, only: str = "") -> dict[str, int]:
    """Return the groups that had missed expired messages just before a revision, or now for 0, and how many."""
    before = max(0, revision - 1)
    groups = await group_progress(client, state.keys, before, group=only)
    if not groups:
        return {}
    expired = await _read_expired(client, state, min(shard.offset for shards in groups.values() for shard in shards))
    losses = {}
    for group, shards in groups.items():
        lost = expired.unhandled(shards, after=0)
        if lost and (counted := await client.get(state.keys.expiry_counted(group), revision=before)):
            lost = expired.unhandled(shards, after=int(counted.value))
        if lost:
            losses[group] = lost
    return losses


@dataclass(slots=True)
class _Expired:
    """The expired messages that the history lists, by key, and the buckets whose history is compacted."""

    state: RetentionState
    listed: dict[bytes, KeyValue] = field(default_factory=dict)
    compacted: list[KeyValue] = field(default_factory=list)

    def unhandled(self, shards: Sequence[ShardProgress], *, after: int) -> int:
        """Return how many of the expired messages after an offset a group has not handled."""
        listed = [item for item in self.listed.values() if item.mod_revision > after]
        exact = len(unhandled_among(self.state.keys, shards, listed))
        return exact + self._estimate(shards, max(after, self.state.floor_offset))

    def _estimate(self, shards: Sequence[ShardProgress], after: int) -> int:
        last = max((bucket.mod_revision for bucket in self.compacted), default=0)
        pending = sum(after < offset <= last for shard in shards for offset in shard.left)
        for shard in shards:
            for key in shard.parked.values():
                pending += sum(after < offset <= last for offset in key.left)
                expired = max(0, min(last, shard.reached) - max(after, key.reached))
                pending += math.ceil(key.passed_over * expired / max(1, shard.reached - key.reached))
        # Use the furthest shard: an idle shard's record lags although it has missed nothing.
        reached = max(after, *(max(shard.offset, shard.through) for shard in shards))
        batched = self.state.keys.batched_messages(self.state.buckets)
        return pending + sum(_estimate_after(bucket, reached, batched[bucket.key]) for bucket in self.compacted)


def _estimate_after(bucket: KeyValue, offset: int, batched: int = 0) -> int:
    """Estimate how many of a bucket's messages came after an offset; the key's version counts its publishes."""
    revisions = bucket.mod_revision - bucket.create_revision + 1
    later = min(revisions, max(0, bucket.mod_revision - offset))
    messages = bucket.version + batched
    # A bucket with this many revisions probably spans a restore, which skips revisions. The proportional estimate would
    # then be wrong, so use an upper bound: assume that every later revision was a publish.
    if revisions > RESTORE_GAP_REVISIONS:
        return math.ceil(messages * min(bucket.version, later) / bucket.version)
    return math.ceil(messages * later / revisions)


async def _read_expired(client: Client, state: RetentionState, after: int) -> _Expired:
    expired = _Expired(state)
    for bucket in state.expired:
        try:
            if bucket.mod_revision > after:
                expired.listed |= await _list_bucket(client, state, bucket, after)
        except CompactedError:
            expired.compacted.append(bucket)
    return expired


async def _list_bucket(client: Client, state: RetentionState, bucket: KeyValue, after: int) -> dict[bytes, KeyValue]:
    """Return the messages after an offset that expired with a bucket. Trimmed messages are already counted."""
    revision = max(bucket.mod_revision, state.floor_revision)
    # If the bucket had already expired at the last trim, its messages no longer existed at that revision. Read them at
    # the revision of the bucket's last publish instead.
    if not await client.range(f"{bucket.key}/live", revision=revision):
        revision = bucket.mod_revision
        after = max(after, state.floor_offset)
    offsets = max(after + 1, bucket.create_revision), bucket.mod_revision
    before = await _list_messages(client, state.keys, revision, *offsets)
    remaining = await _list_messages(client, state.keys, state.revision, *offsets)
    return {key: item for key, item in before.items() if key not in remaining}


async def _list_messages(
    client: Client, keys: TopicKeys, revision: int, oldest: int, newest: int
) -> dict[bytes, KeyValue]:
    first, end = keys.span()
    found: dict[bytes, KeyValue] = {}
    while True:
        page = await client.range(
            first,
            range_end=end,
            revision=revision,
            min_mod_revision=oldest,
            max_mod_revision=newest,
            limit=PAGE_KEYS,
            keys_only=True,
        )
        found.update((item.raw_key, item) for item in page)
        if not page.more:
            return found
        first = page[-1].raw_key + b"\0"
