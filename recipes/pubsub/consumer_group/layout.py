"""A consumer group's stored layout: its number of shards, and the record of each.

An offset is valid only for the key range that it was committed for. So the number and all records are read at one
revision and replaced in one txn, and only while no shard is claimed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from recipes._runtime.arguments import plain_name
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.client.txn import Compare, CreateRevision, Delete, Get, ModRevision, Operation, Put, Txn
from recipes.client.types import KeyValue
from recipes.errors import RecipeError
from recipes.primitives.keys import PARTITION_CLAIMS, PARTITIONS_MAX
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import BEGIN, SHARDS, TopicKeys

NESTED_OPERATIONS = 16
"""Operations per level of a nested txn. The limit of 128 applies to the sum over the levels, not to their product."""


@dataclass(frozen=True, slots=True)
class Layout:
    """A consumer group as of one revision.

    Attributes:
        shards: The progress in each shard.
        revision: The revision of the read.
        created_at: The revision of the group's first start.
        count_revision: The mod revision of the key with the number of shards, or 0 if it is missing.
        is_claimed: Whether a member owns a shard, or waits for one.
        start: The offset after which the group started.
    """

    keys: TopicKeys
    group: str
    shards: Sequence[ShardProgress]
    revision: int
    created_at: int
    count_revision: int
    is_claimed: bool
    start: int = 0

    async def replace(self, client: Client, shards: Sequence[ShardProgress], guards: Sequence[Compare] = ()) -> bool:
        """Store another layout atomically. Return False if a shard is claimed or the group has changed."""
        keys = self.keys
        group = self.group
        count = len(shards)
        records = [
            Put(keys.shard(group, number), replace(progress, shards=count).encode())
            for number, progress in enumerate(shards)
        ]
        surplus = Delete(keys.shard(group, count), range_end=keys.shard(group, PARTITIONS_MAX + 1))
        result = await client.txn(
            when=[
                *guards,
                CreateRevision(keys.partitions(group) + PARTITION_CLAIMS, prefix=True) == 0,
                CreateRevision(keys.group(group) + BEGIN) == self.created_at,
                ModRevision(keys.group(group) + SHARDS, prefix=True) < self.revision + 1,
                ModRevision(keys.shard_count(group)) == self.count_revision,
            ],
            then=[Put(keys.shard_count(group), str(count)), surplus, *_nested(records)],
        )
        return result.succeeded


def _nested(operations: Sequence[Operation]) -> Sequence[Operation]:
    while len(operations) > NESTED_OPERATIONS:
        starts = range(0, len(operations), NESTED_OPERATIONS)
        operations = [Txn(then=operations[start : start + NESTED_OPERATIONS]) for start in starts]
    return operations


async def read_layout(client: Client, keys: TopicKeys, group: str) -> Layout | None:
    """Return a group's layout, or None if the group has never run.

    Raises:
        RecipeError: a record is invalid.
    """
    layout = await read_created_group(client, keys, group)
    return layout if layout is not None and layout.shards else None


async def read_created_group(client: Client, keys: TopicKeys, group: str) -> Layout | None:
    """Like :func:`read_layout`, but a group that was created and has never run has a layout without shards."""
    claims = Get(keys.partitions(group) + PARTITION_CLAIMS, prefix=True, count_only=True)
    found = await client.txn(then=[Get(keys.group(group), prefix=True), Get(keys.shard_count(group)), claims])
    begin = next((item for item in found.range(0) if item.key == keys.group(group) + BEGIN), None)
    if begin is None:
        return None
    count = found.range(1).first
    try:
        shards = progress_by_shard(begin, found.range(0), count)
    except ValueError as error:
        raise RecipeError(f"{keys.group(group)}{SHARDS} is not a valid consumer group shard: {error}") from None
    count_revision = 0 if count is None else count.mod_revision
    is_claimed = found.range(2).count > 0
    start = start_offset(begin)
    return Layout(keys, group, shards, found.revision, begin.create_revision, count_revision, is_claimed, start)


async def existing_layout(client: Client, keys: TopicKeys, group: str) -> Layout:
    """Like :func:`read_layout`, but raise ``RecipeError`` if the group has never run, as when it is misspelled."""
    layout = await read_layout(client, TopicKeys(plain_name("topic", keys.name)), plain_name("group", group))
    if layout is None:
        command = kvctl_command("topics", namespace=client.namespace)
        raise RecipeError(f"topic {keys.name!r} has no consumer group {group!r}: `{command}` lists the groups")
    return layout


AFTER = "after "
"""The prefix of a ``begin`` key's value if the group starts at an explicit offset, and not at the key's revision."""


def start_offset(begin: KeyValue) -> int:
    """Return the offset after which a group starts, given its ``begin`` key."""
    return parse_start(begin.value, begin.create_revision)


def parse_start(value: bytes, create_revision: int) -> int:
    """Like :func:`start_offset`, given the key's value and revision."""
    offset = value.removeprefix(AFTER.encode())
    if offset != value and offset.isdigit():
        return int(offset)
    return 0 if value == b"oldest" else create_revision


def progress_by_shard(begin: KeyValue, items: Iterable[KeyValue], count: KeyValue | None) -> list[ShardProgress]:
    """Return a group's progress in each shard.

    Args:
        begin: The group's ``begin`` key.
        items: Keys that include the group's records.
        count: The key with the number of shards. An operator deletes it to change that number for ``Topic.consume``.

    Raises:
        ValueError: a record is invalid.
    """
    prefix = begin.key.removesuffix(BEGIN) + SHARDS
    start = ShardProgress(start_offset(begin))
    stored = (item for item in items if item.key.startswith(prefix) and not item.lease_id)
    records = {int(item.key.removeprefix(prefix)): ShardProgress.decode(item.value) for item in stored}
    totals = {record.shards for record in records.values()} if count is None else {max(1, int(count.value))}
    if len(totals) == 1 and (total := totals.pop()):
        valid = {number: record for number, record in records.items() if record.is_valid_for(total)}
        return [valid.get(number, start) for number in range(total)]
    # Records of older releases do not store the number of shards. Use the lowest offset for all shards, which is safe
    # whatever that number was.
    offsets = [records.get(number, start).offset for number in range(max(records, default=-1) + 1)]
    return [ShardProgress(min(offsets, default=0))] * len(offsets)


def shard_finder(keys: TopicKeys, shards: int) -> Callable[[bytes], int]:
    """Return a function that maps a message's key to the number of its shard."""
    starts = [keys.span(number, shards)[0] for number in range(shards)]
    return lambda key: bisect_right(starts, key) - 1
