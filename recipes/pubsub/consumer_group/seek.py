"""Moves a stopped consumer group to another offset, for ``kvctl topics seek``."""

from __future__ import annotations

from typing import Literal, NamedTuple

from recipes._base.arguments import whole_number
from recipes._core.live_scan import live_scan
from recipes.client.client import Client
from recipes.client.txn import CreateRevision
from recipes.errors import InUseError, RecipeError
from recipes.primitives.keys import MEMBERS
from recipes.pubsub.consumer_group.layout import Layout, read_layout, shard_finder
from recipes.pubsub.consumer_group.loss_report import count_expired
from recipes.pubsub.consumer_group.offsets import LEFT_MAX, ShardProgress
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention_state import read_state


class SeekResult(NamedTuple):
    """How many settled messages a seek delivers again, and how many waiting ones it skips."""

    replayed: int
    skipped: int


async def seek(client: Client, keys: TopicKeys, group: str, position: int | Literal["oldest", "newest"]) -> SeekResult:
    """Move all shards of a group atomically, and reset its attempt counts. Its dead letters are kept.

    Args:
        position: The first offset to deliver, "oldest" for all stored messages, or "newest" for none of them.

    Raises:
        InUseError: members are running; nothing was changed.
        RecipeError: the group does not exist, or the offset is in the future.
    """
    members = keys.partitions(group) + MEMBERS
    while True:
        layout = await read_layout(client, keys, group)
        if layout is None:
            raise RecipeError(f"topic {keys.name!r} has no consumer group {group!r}: 'kvctl topics' lists the groups")
        first = _first_offset(layout, position)
        if layout.is_claimed or (await client.range(members, prefix=True, count_only=True)).count:
            raise InUseError(f"group {group!r} of topic {keys.name!r} has running members: stop them, then seek again")
        await count_expired(client, keys, group)
        progress, result = await _effect(client, layout, first)
        if await layout.replace(client, [progress] * len(layout.shards), [CreateRevision(members, prefix=True) == 0]):
            return result


def _first_offset(layout: Layout, position: int | Literal["oldest", "newest"]) -> int:
    end = layout.revision + 1
    if position == "oldest":
        return 0
    if position == "newest":
        return end
    if whole_number("offset", position, least=0) > end:
        raise RecipeError(f"offset {position} is in the future: pass at most {end}, or 'newest'")
    return position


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
