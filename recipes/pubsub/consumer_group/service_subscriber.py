"""The consumer group member of a ``Service``."""

from __future__ import annotations

from typing import Any

from recipes.client.client import Client
from recipes.pubsub.consumer_group.group_subscriber import GroupSubscriber
from recipes.pubsub.consumer_group.shard_count import DeclaredShardCount
from recipes.pubsub.keys import TopicKeys


class ServiceSubscriber(GroupSubscriber):
    """A member that joins with any stored number of shards. If ``declares_shards``, the group converts to its own."""

    def __init__(self, client: Client, keys: TopicKeys, group: str, *, declares_shards: bool, **options: Any) -> None:
        self._declares_shards = declares_shards
        super().__init__(client, keys, group, **options)

    def _new_count(self) -> DeclaredShardCount:
        return DeclaredShardCount(self._client, self._keys, self.group, self._shards, is_declared=self._declares_shards)
