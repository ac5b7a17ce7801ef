"""Measures consumer group lag in constant memory.

The servers cannot count the lag, because message keys are ordered by hash and counts ignore revision filters. A small
lag takes one filtered read. A large lag takes one scan of the topic's keys, shared by all groups.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvserver.proto import kv_pb2, rpc_pb2
from recipes.client.client import Client
from recipes.inventory.scanning import PAGE_KEYS, KeyScan
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.keys import TopicKeys


class Shard(NamedTuple):
    """Shard ``number`` of the ``total`` shards of a consumer group."""

    group: str
    number: int
    total: int


@dataclass(slots=True)
class Lag:
    """The unprocessed messages of a shard or a group.

    Attributes:
        messages: The number of messages.
        oldest: The offset of the oldest, or 0.
    """

    messages: int = 0
    oldest: int = 0

    def add(self, messages: int, oldest: int) -> None:
        """Add messages to the lag."""
        if messages:
            self.messages += messages
            self.oldest = min(self.oldest or oldest, oldest)


async def read_lags(client: Client, keys: TopicKeys, shards: Mapping[Shard, ShardProgress]) -> dict[Shard, Lag]:
    """Return the lag of each shard."""
    lags = {shard: Lag() for shard in shards}
    if not shards:
        return lags
    async for batch in _messages(client, keys, after=min(progress.offset for progress in shards.values())):
        names = [kv.key[len(client.namespace) :] for kv in batch]
        offsets = [kv.mod_revision for kv in batch]
        for shard, progress in shards.items():
            first, end = (bisect_left(names, key) for key in keys.span(shard.number, shard.total))
            left, through = set(progress.left), progress.through
            unhandled = [offset for offset in offsets[first:end] if offset > through or offset in left]
            lags[shard].add(len(unhandled), min(unhandled, default=0))
    return lags


async def _messages(client: Client, keys: TopicKeys, after: int) -> AsyncIterator[Sequence[kv_pb2.KeyValue]]:
    """Yield at least the messages after an offset, in key order."""
    first, end = (client.namespace + key for key in keys.span())
    page = await client.rpc.kv.range(
        rpc_pb2.RangeRequest(key=first, range_end=end, min_mod_revision=after + 1, limit=PAGE_KEYS, keys_only=True)
    )
    yield page.kvs
    if page.more:
        async for batch in KeyScan(client, (page.kvs[-1].key + b"\0", end)).batches():
            yield batch
