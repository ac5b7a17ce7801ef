"""Topics and the progress of their consumer groups."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.txn import Get
from recipes.ctl.inventory.backlogs.backlog import written_by
from recipes.ctl.inventory.backlogs.consumer_lag import (
    Lag,
    Shard,
    ShardRecord,
    StuckKey,
    add_revived,
    group_shards,
    read_lags,
    stuck_keys,
)
from recipes.ctl.inventory.backlogs.group_state import (
    GroupState,
    ShardBacklog,
    dated_revisions,
    group_state,
    shard_backlogs,
)
from recipes.ctl.inventory.reading.access import scan_permitted
from recipes.ctl.inventory.reading.batching import read_together
from recipes.ctl.inventory.reading.names import names_below
from recipes.errors import RecipeError
from recipes.jobs.queue.pause import Pause
from recipes.primitives.keys import ASSIGNMENT, COUNT, MEMBERS
from recipes.primitives.partitioner.rebalancing import Assignment
from recipes.pubsub.consumer_group.layout import start_offset
from recipes.pubsub.consumer_group.losses.expired_messages import uncounted_losses
from recipes.pubsub.consumer_group.losses.lost_messages import lost_count
from recipes.pubsub.consumer_group.offsets import Failure, ShardProgress
from recipes.pubsub.keys import BEGIN, CONSUMER_GROUPS, DEAD_LETTERS, FLOORS, SHARDS, TOPICS, TopicKeys
from recipes.pubsub.retention_policy import DEFAULT_POLICY, RetentionPolicy
from recipes.pubsub.subscriber import to_message

STUCK_KEYS_MAX = 10
"""How many stuck keys of a group are shown."""


@dataclass(frozen=True, slots=True)
class TopicState:
    """The state of a topic.

    Attributes:
        name: The topic's name.
        messages: The number of stored messages.
        oldest: The offset of the oldest message, or None.
        newest: The offset of the newest message, or None.
        gone: The highest offset that was trimmed or has expired, or 0.
        groups: The names of its consumer groups.
        dead: The dead letters of all its groups, or None if the user may not read them.
    """

    name: str
    messages: int
    oldest: int | None
    newest: int | None
    gone: int
    groups: tuple[str, ...]
    dead: int | None = None


@dataclass(frozen=True, slots=True)
class ShardState:
    """A consumer group's progress in one shard.

    Attributes:
        group: The group's name.
        number: The shard number.
        offset: All messages up to this offset are processed.
        waiting: Unprocessed messages.
        failing: Messages that failed and are being retried.
        dead: Dead-lettered messages.
        owner: The fencing token of the member that owns the shard, or 0.
        failure: The latest failure of a message that is being retried, or None.
        oldest: The offset of the oldest unprocessed message, or 0.
    """

    group: str
    number: int
    offset: int
    waiting: int
    failing: int
    dead: int
    owner: int
    failure: Failure | None = None
    oldest: int = 0


@dataclass(frozen=True, slots=True)
class Group:
    """A consumer group.

    Attributes:
        name: The group's name.
        state: Whether it is moving.
        lost: Messages that retention deleted before they were processed.
        shards: Its progress in each shard.
        pause: Its pause, or None.
        stuck: The stuck ordering keys with the longest backlogs, longest first.
    """

    name: str
    state: GroupState
    lost: int
    shards: tuple[ShardState, ...]
    pause: Pause | None = None
    stuck: tuple[StuckKey, ...] = ()

    @property
    def failing(self) -> int:
        """Messages that failed and are being retried."""
        return sum(shard.failing for shard in self.shards)

    @property
    def dead(self) -> int:
        """Dead-lettered messages."""
        return sum(shard.dead for shard in self.shards)


async def topics(client: Client, groups: dict[str, set[str]]) -> list[TopicState]:
    """Return the states of topics, given the names of each topic's consumer groups."""
    return await read_together(client, list(groups), lambda view, name: read_topic(view, TopicKeys(name), groups[name]))


async def topic_names(client: Client) -> list[tuple[str, set[str]]]:
    """Return the name of each topic with the names of its consumer groups, as far as the user may read them."""
    names = set(await names_below(client, TOPICS))
    names.update(await if_permitted(names_below(client, FLOORS), []))
    consumed = await if_permitted(names_below(client, CONSUMER_GROUPS), [])
    found = await read_together(client, consumed, lambda view, name: names_below(view, TopicKeys(name).groups))
    groups = dict(zip(consumed, map(set, found), strict=True))
    return [(name, groups.get(name, set())) for name in sorted(names.union(consumed))]


async def read_topic(client: Client, keys: TopicKeys, groups: Iterable[str] = ()) -> TopicState:
    """Return the state of a topic."""
    result = await client.txn(
        then=[
            Get(keys.messages, prefix=True, sort_by="mod", limit=1, keys_only=True),
            Get(keys.messages, prefix=True, sort_by="mod", descending=True, limit=1, keys_only=True),
            Get(keys.floor),
            Get(keys.buckets, prefix=True, keys_only=True),
        ]
    )
    dead = await if_permitted(client.range(keys.dead_letters()[0], prefix=True, count_only=True), None)
    oldest = result.range(0)
    newest = result.range(1)
    return TopicState(
        keys.name,
        oldest.count,
        None if oldest.first is None else oldest.first.mod_revision,
        None if newest.first is None else newest.first.mod_revision,
        keys.gone(result.range(2).first, result.range(3)),
        tuple(sorted(groups)),
        None if dead is None else dead.count,
    )


async def read_policy(client: Client, keys: TopicKeys) -> RetentionPolicy:
    """Return a topic's retention limits."""
    record = await client.get(keys.policy)
    return DEFAULT_POLICY if record is None else RetentionPolicy.decode(record.value)


async def lost_by_group(client: Client, keys: TopicKeys, groups: Iterable[str]) -> dict[str, int]:
    """Return how many messages each of these consumer groups lost to retention."""
    stored = {group: lost_count(item.value) if (item := await client.get(keys.lost(group))) else 0 for group in groups}
    expired = await if_permitted(uncounted_losses(client, keys), {})
    return {group: lost + expired.get(group, 0) for group, lost in stored.items()}


async def shards(client: Client, keys: TopicKeys) -> list[ShardState]:
    """Return the progress of a topic's consumer groups in each shard.

    Raises:
        RecipeError: A shard record is invalid.
    """
    return [shard for group in await read_groups(client, keys) for shard in group.shards]


async def read_groups(client: Client, keys: TopicKeys) -> list[Group]:
    """Return a topic's consumer groups; raises as :func:`shards` does."""
    records = await read_progress(client, keys)
    lags = await read_lags(client, keys, records)
    await if_permitted(add_revived(client, keys, lags), None)
    backlogs = shard_backlogs(records, lags)
    lost = await lost_by_group(client, keys, backlogs)
    groups = []
    for name, waiting in backlogs.items():
        written = await written_by(client, dated_revisions(waiting)) or await publish_times(client, keys, waiting)
        pause = Pause.decode(await client.get(keys.pause(name)))
        state = group_state(
            waiting,
            written,
            time.time(),
            has_members=await has_members(client, keys, name),
            is_paused=pause is not None,
            is_resharding=await _is_resharding(client, keys, name),
        )
        own = [
            await _shard(client, keys, one, records[one].progress, lags[one]) for one in records if one.group == name
        ]
        stuck = stuck_keys(shard.lag for shard in waiting)[:STUCK_KEYS_MAX]
        for key in stuck:
            start = keys.messages + key.first.id
            if stored := (await client.range(start, range_end=f"{start}0", limit=1)).first:
                key.first = to_message(keys, stored)
        groups.append(Group(name, state, lost[name], tuple(own), pause, tuple(stuck)))
    return groups


async def has_members(client: Client, keys: TopicKeys, group: str) -> bool:
    """Return whether a consumer group has a live member."""
    return bool((await client.range(keys.partitions(group) + MEMBERS, prefix=True, count_only=True)).count)


async def _is_resharding(client: Client, keys: TopicKeys, group: str) -> bool:
    """Return whether the group's assignor has revoked all shards, which it does only to convert them."""
    item = await client.get(keys.partitions(group) + ASSIGNMENT)
    try:
        return item is not None and not any(Assignment.decode(item.value).members.values())
    except ValueError:
        # Ignore an invalid assignment. The assignor will replace it.
        return False


async def publish_times(client: Client, keys: TopicKeys, waiting: Sequence[ShardBacklog]) -> dict[int, float]:
    """Return upper bounds of the times that a group's state depends on, for servers that record no times.

    The first message at or after a revision dates that revision, by its publisher's clock.
    """
    written = {}
    for revision in dated_revisions(waiting):
        found = await client.range(
            keys.messages, prefix=True, min_mod_revision=revision, sort_by="mod", limit=1, keys_only=True
        )
        published_at = None if found.first is None else to_message(keys, found.first).published_at
        if published_at is not None:
            written[revision] = published_at.timestamp()
    for shard in waiting:
        # The time of a shard's commit is normally taken from the next message that was published. No message may follow
        # the commit that recorded a long-running call. In that case, use the call's start time.
        if shard.long_call is not None:
            written.setdefault(shard.committed, shard.long_call.since)
    return written


async def read_progress(client: Client, keys: TopicKeys) -> dict[Shard, ShardRecord]:
    """Return the records of all shards of a topic's consumer groups; raises as :func:`shards` does."""
    root = keys.groups
    found: dict[str, dict[int, ShardRecord]] = {}
    starts: dict[str, ShardRecord] = {}
    for item in await scan_permitted(client, root):
        group, _, rest = item.key.removeprefix(root).partition("/")
        states = found.setdefault(group, {})
        if rest == BEGIN:
            starts[group] = ShardRecord(ShardProgress(start_offset(item)), item.mod_revision)
        elif rest.startswith(SHARDS):
            try:
                states[int(rest.removeprefix(SHARDS))] = ShardRecord(
                    ShardProgress.decode(item.value), item.mod_revision
                )
            except ValueError as error:
                raise RecipeError(f"{item.key} is not a valid consumer group shard: {error}") from None
    records: dict[Shard, ShardRecord] = {}
    for group, states in found.items():
        count = await client.get(keys.partitions(group) + COUNT)
        records |= group_shards(group, states, 0 if count is None else int(count.text), starts.get(group))
    return records


async def _shard(client: Client, keys: TopicKeys, shard: Shard, progress: ShardProgress, lag: Lag) -> ShardState:
    group, number, total = shard
    first, end = keys.span(number, total)
    dead = await _dead(client, keys, group, first, end)
    return ShardState(
        group,
        number,
        progress.offset,
        lag.messages,
        len(progress.tries),
        dead,
        progress.owner,
        progress.failure,
        lag.oldest,
    )


async def _dead(client: Client, keys: TopicKeys, group: str, first: bytes, end: bytes) -> int:
    """Count the dead letters of a shard."""
    messages = to_bytes(keys.messages)
    root = to_bytes(f"{DEAD_LETTERS}{keys.name}/{group}/")
    last = root + end.removeprefix(messages) if end.startswith(messages) else root[:-1] + b"0"
    return (await client.range(root + first.removeprefix(messages), range_end=last, count_only=True)).count
