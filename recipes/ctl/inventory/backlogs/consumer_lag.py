"""Measures consumer group lag in constant memory.

The servers cannot count the lag, because message keys are ordered by hash and counts ignore revision filters. A small
lag takes one filtered read. A large lag takes one scan of the topic's keys, shared by all groups.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import NamedTuple, TypeAlias

from kvserver.proto import kv_pb2, rpc_pb2
from recipes._core.live_scan import live_scan
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.ctl.inventory.reading.scanning import PAGE_KEYS, KeyScan
from recipes.primitives.keys import PARTITIONS_MAX
from recipes.pubsub.consumer_group.layout import shard_finder
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import KEY_DIGITS, TopicKeys
from recipes.pubsub.subscriber import Message, publication_order, to_messages

_Stored: TypeAlias = tuple[int, bytes]
"""The offset and the store's key of a message."""


class Shard(NamedTuple):
    """Shard ``number`` of the ``total`` shards of a consumer group."""

    group: str
    number: int
    total: int


class ShardRecord(NamedTuple):
    """A shard's progress, and the revision of its last commit or else of the group's first start."""

    progress: ShardProgress
    committed: int


@dataclass(slots=True)
class StuckKey:
    """An ordering key that is parked, or has a message that has failed or was released with a delay.

    Attributes:
        first: Its oldest unprocessed message. The payload is empty unless the caller reads it.
        waiting: The number of its unprocessed messages.
        is_parked: Whether the shard skips this key's messages, so that other keys can proceed.
        tries: The failed attempts of the message that holds it up.
        due: The Unix time of the next attempt, or None.
        error: The last error, if the shard's record has it.
    """

    first: Message
    waiting: int = 0
    is_parked: bool = False
    tries: int = 0
    due: float | None = None
    error: str = ""


@dataclass(slots=True)
class Lag:
    """The unprocessed messages of a shard or a group.

    Attributes:
        messages: The number of messages.
        oldest: The offset of the oldest, or 0.
        stuck: A shard's stuck keys, by the first digits of their ids.
    """

    messages: int = 0
    oldest: int = 0
    stuck: dict[str, StuckKey] = field(default_factory=dict)

    def add(self, messages: int, oldest: int) -> None:
        """Add messages to the lag."""
        if messages:
            self.messages += messages
            self.oldest = min(self.oldest or oldest, oldest)


def group_shards(
    group: str, records: Mapping[int, ShardRecord], count: int, start: ShardRecord | None
) -> dict[Shard, ShardRecord]:
    """Return a group's progress by shard. One that no member has owned yet is at the group's start, if known."""
    total = max(len(records), count, 1)
    unowned = {} if start is None else dict.fromkeys(range(min(total, PARTITIONS_MAX)), start)
    return {Shard(group, number, total): record for number, record in {**unowned, **records}.items()}


async def read_lags(client: Client, keys: TopicKeys, shards: Mapping[Shard, ShardRecord]) -> dict[Shard, Lag]:
    """Return the lag of each shard."""
    lags = {shard: Lag() for shard in shards}
    if not shards:
        return lags
    async for batch in _messages(client, keys, after=min(record.progress.offset for record in shards.values())):
        names = [kv.key[len(client.namespace) :] for kv in batch]
        offsets = [kv.mod_revision for kv in batch]
        for shard, (progress, _) in shards.items():
            first, end = (bisect_left(names, key) for key in keys.span(shard.number, shard.total))
            failing = {one[:KEY_DIGITS]: one for one in (*progress.tries, *progress.due)}
            waiting = []
            for digits in sorted({*failing, *progress.parked}):
                start, stop = (bisect_left(names, key, first, end) for key in keys.key_span(digits))
                waiting += _unhandled(keys, progress, names[first:start], offsets[first:start])
                own = _unhandled(keys, progress.parked.get(digits, progress), names[start:stop], offsets[start:stop])
                if own:
                    _add_stuck(lags[shard], progress, own, failing.get(digits, ""))
                waiting += own
                first = stop
            waiting += _unhandled(keys, progress, names[first:end], offsets[first:end])
            lags[shard].add(len(waiting), min(waiting, default=(0,))[0])
    return lags


def _unhandled(keys: TopicKeys, progress: ShardProgress, names: list[bytes], offsets: list[int]) -> list[_Stored]:
    left, through, done = set(progress.left), progress.reached, progress.done
    return [
        (offset, name)
        for offset, name in zip(offsets, names, strict=True)
        if offset > through or offset in left
        if offset not in done or keys.message_id(to_text(name)) not in done[offset]
    ]


def _add_stuck(lag: Lag, progress: ShardProgress, waiting: list[_Stored], failing_id: str) -> None:
    offset, name = min(waiting)
    [first] = to_messages([kv_pb2.KeyValue(key=name, mod_revision=offset)], 0)
    digits = first.id[:KEY_DIGITS]
    failure = progress.failure
    error = failure.error if failure and failure.id == failing_id else progress.errors.get(failing_id, "")
    state = (digits in progress.parked, progress.tries.get(failing_id, 0), progress.due.get(failing_id), error)
    stuck = lag.stuck.setdefault(digits, StuckKey(first, 0, *state))
    stuck.first = min(stuck.first, first, key=publication_order)
    stuck.waiting += len(waiting)


def stuck_keys(lags: Iterable[Lag]) -> list[StuckKey]:
    """Return the stuck keys of some shards, with the longest backlog first."""
    return sorted((key for lag in lags for key in lag.stuck.values()), key=lambda key: -key.waiting)


async def add_revived(client: Client, keys: TopicKeys, lags: Mapping[Shard, Lag]) -> None:
    """Add the retried dead letters that wait for a member. They are stored outside the topic and its retention."""
    if not lags:
        return
    _, _, root = keys.dead_letters()
    totals = {shard.group: shard.total for shard in lags}
    finder = cache(partial(shard_finder, keys))
    async for item in live_scan(client, root, None, keys_only=True):
        group, _, name = item.key.removeprefix(root).partition("/")
        total = totals.get(group, 1)
        shard = Shard(group, finder(total)(to_bytes(keys.messages + name)), total)
        if shard in lags:
            lags[shard].add(1, item.mod_revision)


async def _messages(client: Client, keys: TopicKeys, after: int) -> AsyncIterator[Sequence[kv_pb2.KeyValue]]:
    """Yield at least the messages after an offset, in key order."""
    first, end = (client.namespace + key for key in keys.span())
    page = await client._range(
        rpc_pb2.RangeRequest(key=first, range_end=end, min_mod_revision=after + 1, limit=PAGE_KEYS, keys_only=True)
    )
    yield page.kvs
    if page.more:
        async for batch in KeyScan(client, (page.kvs[-1].key + b"\0", end)).batches():
            yield batch
