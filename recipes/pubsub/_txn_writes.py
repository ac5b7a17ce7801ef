"""Publishing many messages in one txn whose sender makes sure that it is applied only once.

Unlike ``Topic.prepare_publish``, this writes no receipt and makes no request per message. The outbox's relay uses it.
"""

from __future__ import annotations

from collections.abc import Mapping

from recipes.client.txn import CreateRevision, Put, Txn
from recipes.pubsub.topic import Topic


def check_message(topic: Topic, payload: bytes, key: str | None, headers: Mapping[str, str] | None) -> None:
    """Raise what publishing this message would raise before it sends a request."""
    topic._batch([payload], key, None, headers)


class TopicWrites:
    """The messages of one topic in one txn. They are delivered in the order in which they are added."""

    def __init__(self, topic: Topic, lease_id: int) -> None:
        self._topic = topic
        self._retention = topic._retention
        self._lease_id = lease_id
        self._messages = 0
        self._size = 0

    @classmethod
    async def begin(cls, topic: Topic) -> TopicWrites:
        """Look up the lease with which the topic's messages expire, if they do."""
        return cls(topic, await topic._retention.bucket(None))

    def add(self, payload: bytes, key: str | None, id: str, headers: Mapping[str, str]) -> Txn:
        """Return the operation that publishes a message, unless one with this id and key is stored."""
        batch = self._topic._batch([payload], key, id, headers, is_prepared=True)
        self._messages += 1
        self._size += batch.size
        puts = [Put(name, value, lease=self._lease_id or None) for name, value in batch.messages.items()]
        return Txn([CreateRevision(batch.marker, prefix=True) == 0], puts)

    def bookkeeping(self) -> list[Put]:
        """Return the writes that the txn needs once for all of the messages."""
        return self._retention.bucket_puts(self._lease_id, self._messages)

    async def committed(self) -> None:
        """Enforce the topic's limits, as every publisher does."""
        await self._retention.published(self._messages, self._size)

    async def drop_lease(self) -> None:
        """Use another lease next time, because the server has not found one that the txn names."""
        await self._retention.drop_bucket(self._lease_id)

    async def make_room(self) -> None:
        """Enforce the topic's limits after a full store has rejected the txn."""
        await self._retention.rejected()
