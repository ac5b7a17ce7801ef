"""Moves a stopped consumer group to another offset, for ``kvctl topics seek``."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Literal, NamedTuple, TypeAlias

from recipes._core.live_scan import live_scan
from recipes._core.quantities import many
from recipes._runtime.arguments import whole_number
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.client.txn import CreateRevision
from recipes.errors import InUseError, RecipeError
from recipes.primitives.keys import MEMBERS
from recipes.pubsub.consumer_group.dead_letters import DeadLetters
from recipes.pubsub.consumer_group.layout import Layout, existing_layout, shard_finder
from recipes.pubsub.consumer_group.losses.loss_report import count_expired
from recipes.pubsub.consumer_group.offsets import LEFT_MAX, ShardProgress
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_state import read_state
from recipes.pubsub.subscriber import to_message

Position: TypeAlias = int | datetime | Literal["oldest", "newest"]


class SeekResult(NamedTuple):
    """How many settled messages a seek delivers again, and how many waiting ones it skips."""

    replayed: int
    skipped: int


async def seek(
    client: Client,
    keys: TopicKeys,
    group: str,
    position: Position,
    announce: Callable[[SeekResult], None] | None = None,
) -> SeekResult:
    """Move all shards of a group atomically, and reset its attempt counts. Its dead letters are kept.

    Dead letters that have been retried keep waiting for their delivery; see :func:`retried_notice`.

    Args:
        position: The first offset to deliver, the time from which messages are delivered, "oldest" for all stored
            messages, or "newest" for none of them.
        announce: Called with the effect before it is written.

    Raises:
        InUseError: members are running; nothing was changed.
        RecipeError: the group does not exist, the position is in the future, or no message has a time.
    """
    members = keys.partitions(group) + MEMBERS
    while True:
        layout = await existing_layout(client, keys, group)
        first = await _first_offset(client, layout, position)
        if layout.is_claimed or (await client.range(members, prefix=True, count_only=True)).count:
            skip = kvctl_command("topics skip", keys.name, group, "ID", namespace=client.namespace)
            raise InUseError(
                f"group {group!r} of topic {keys.name!r} has running members: stop them, then seek again; "
                f"`{skip}` skips one message while they run"
            )
        await count_expired(client, keys, group)
        progress, result = await _effect(client, layout, first)
        if announce is not None:
            announce(result)
        if await layout.replace(client, [progress] * len(layout.shards), [CreateRevision(members, prefix=True) == 0]):
            return result


async def preview_seek(client: Client, keys: TopicKeys, group: str, position: Position) -> SeekResult:
    """Return what :func:`seek` would do now, without a write. Members may be running."""
    layout = await existing_layout(client, keys, group)
    return (await _effect(client, layout, await _first_offset(client, layout, position)))[1]


async def retried_notice(client: Client, keys: TopicKeys, group: str) -> str:
    """Describe the retried dead letters that wait in a group, which no seek skips. Return "" if there are none."""
    found = await client.range(keys.dead_letters(group)[2], prefix=True, keys_only=True, limit=1)
    if found.first is None:
        return ""
    message = DeadLetters(client, keys, group).revived(found.first)
    skip = kvctl_command("topics skip", keys.name, group, message.id, namespace=client.namespace)
    return (
        f"The group will still handle {many(found.count, 'retried dead letter')}, because a seek does not skip those. "
        f"To skip {'it' if found.count == 1 else 'one of them'}, run `{skip}`."
    )


async def _first_offset(client: Client, layout: Layout, position: Position) -> int:
    if isinstance(position, datetime):
        return await _first_offset_at(client, layout, position)
    end = layout.revision + 1
    if position == "oldest":
        return 0
    if position == "newest":
        return end
    if whole_number("offset", position, least=0) > end:
        raise RecipeError(f"offset {position} is in the future: pass at most {end}, or 'newest'")
    return position


async def _first_offset_at(client: Client, layout: Layout, moment: datetime) -> int:
    """Return an offset that skips nothing published since a time, by the publishers' clocks.

    A message without a time is skipped only if a later one is older than that.
    """
    if moment > datetime.now(UTC):
        raise RecipeError(f"{moment.astimezone():%Y-%m-%d %H:%M:%S} is in the future: add the date for an earlier day")
    older = [0]
    first_since = layout.revision + 1
    has_times = has_messages = False
    async for item in live_scan(client, layout.keys.messages, None, keys_only=True):
        published_at = to_message(layout.keys, item).published_at
        has_messages = True
        has_times |= published_at is not None
        if published_at is not None and published_at < moment:
            older.append(item.mod_revision)
        elif published_at is not None:
            first_since = min(first_since, item.mod_revision)
    if has_messages and not has_times:
        raise RecipeError(f"the messages of topic {layout.keys.name!r} have no time of publication: pass an offset")
    return max(offset for offset in older if offset < first_since) + 1


async def _effect(client: Client, layout: Layout, first: int) -> tuple[ShardProgress, SeekResult]:
    """Return the new record and the counts.

    The record treats deleted messages as handled, or members would report them as lost. A message without a lifetime
    can be older than expired ones, and is then listed as pending.
    """
    state = await read_state(client, layout.keys)
    gone = layout.keys.gone(state.floor, state.buckets)
    survivors: set[int] = set()
    shard_of = shard_finder(layout.keys, len(layout.shards))
    offset = layout.revision
    replayed = 0
    skipped = 0
    async for item in live_scan(client, layout.keys.messages, None, keys_only=True):
        progress = layout.shards[shard_of(item.raw_key)]
        is_handled = progress.has_handled(item.mod_revision, layout.keys.message_id(item.key))
        if item.mod_revision >= first:
            offset = min(offset, item.mod_revision - 1)
            replayed += is_handled
            if item.mod_revision <= gone:
                survivors.add(item.mod_revision)
        else:
            skipped += not is_handled
    lists_survivors = 0 < len(survivors) <= LEFT_MAX
    progress = ShardProgress(offset, sorted(survivors), gone) if lists_survivors else ShardProgress(offset)
    return progress, SeekResult(replayed, skipped)
