"""Publishing to a topic, and how long its messages stay. Messages are keys, and their order is the store's.

Keys, below the client's namespace:

===========================  ===================================================================================
``topics/<topic>/<id>``      one a message; the id begins with 8 hexadecimal digits that choose the message's shard
``topics.floor/<topic>``     the highest offset that was trimmed
``topics.buckets/<topic>/``  time buckets, and the retention limits as ``policy/live``
``topics.groups/<topic>/``   how far consumer groups are: :mod:`recipes.pubsub.consumer_group.group_subscriber`
``topics.dead/<topic>/``     messages that a consumer group gave up: :mod:`recipes.pubsub.consumer_group.dead_letters`
===========================  ===================================================================================

A message's offset is its mod revision, so all subscribers see one total order, and an offset is all that a subscriber
has to remember. :mod:`recipes.pubsub.subscriber` reads.

A topic is for events, not for bulk: the store keeps everything in memory, and stops all writes when its quota is used
up. So a message has a size limit, and the oldest messages are deleted when the topic exceeds a count, a size or an age
(:mod:`recipes.pubsub.retention`). Subscribers that had not read them are notified.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from hashlib import blake2b

from recipes._base.arguments import duration, in_seconds, plain_name, whole_number
from recipes._base.serialization import Storable, to_value
from recipes._core.deletion import delete_unless_in_use
from recipes.client.client import Client
from recipes.client.idempotent_writes import commit_once
from recipes.client.lease_clock import now
from recipes.client.txn import Delete, Operation, Put
from recipes.errors import LeaseNotFoundError
from recipes.primitives.keys import MEMBERS
from recipes.pubsub.consumer_group.group_subscriber import GroupSubscriber
from recipes.pubsub.deduplication import note_revision, published_at, recent_revision
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.retention import Retention
from recipes.pubsub.retention_policy import RetentionPolicy
from recipes.pubsub.subscriber import Message, Subscriber, to_message

MESSAGES_KEPT = 100_000
"""Messages that a topic keeps unless told otherwise."""

MESSAGE_BYTES_MAX = 1024 * 1024
"""Bytes published together; servers accept requests of 1.5 MiB."""

BATCH_MESSAGES_MAX = 60
"""Messages of one :meth:`Topic.publish_many`, in a txn of at most 128 operations."""

DELETED_GROUPS = 100
"""Consumer groups deleted in one txn, of at most 128 operations."""

ID_BYTES = 8
"""Random bytes in a message's id."""


class Topic:
    """A named stream of messages that are stored, so that subscribers may come late or be away for a while.

    Args:
        client: The client; topics are below its namespace.
        name: The topic's name, without slashes.
        keep_messages: The newest so many are kept, at least; a tenth more may be there. None for no limit.
        keep_seconds: Messages that this object publishes are kept for so long, at least. None for no limit.
        keep_bytes: The newest messages are kept until their values add up to this size; about a tenth more may be
            there. Publishers read each message back once to measure it. None for no limit.

    A message is deleted when any limit allows it, even if a consumer group has not handled it. Publishers enforce the
    limits, so give all of them the same.

    ::

        topic = Topic(kv, "orders", keep_seconds=7 * 86400)
        await topic.publish('{"id": 7}')

        async with topic.subscribe(replay=True) as subscriber:
            async for message in subscriber.messages():
                print(message.offset, message.value)
    """

    def __init__(
        self,
        client: Client,
        name: str,
        *,
        keep_messages: int | None = MESSAGES_KEPT,
        keep_seconds: float | timedelta | None = None,
        keep_bytes: int | None = None,
    ) -> None:
        self.name = plain_name("topic", name)
        self._client = client
        self._keys = TopicKeys(name)
        policy = RetentionPolicy(
            None if keep_messages is None else whole_number("keep_messages", keep_messages),
            None if keep_bytes is None else whole_number("keep_bytes", keep_bytes),
            None if keep_seconds is None else duration("keep_seconds", keep_seconds),
        )
        self._retention = Retention(client, self._keys, policy)

    async def publish(
        self,
        value: Storable,
        *,
        key: str | None = None,
        id: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Publish one message; return its offset.

        A publish whose response was lost is recognised, even if the message was trimmed since, so it happens once.

        Args:
            value: The message: text, bytes, or as JSON a dict, a list, a dataclass or a pydantic model.
            key: What it is about. Messages about the same go to the same member of a consumer group, in their order.
            id: Publish only if no message with this id is stored, and return the offset of the one that is: the id of
                an ``OutcomeUnknownError``, to repeat that call with the same key, or a name of your own, without
                slashes.
            timeout: Seconds to try; the client's default when None.

        Raises:
            OutcomeUnknownError: the message may or may not have been published. Its ``id`` repeats the call safely
                for as long as the topic would keep the message.
        """
        return await self.publish_many([value], key=key, id=id, timeout=timeout)

    async def publish_many(
        self,
        values: Sequence[Storable],
        *,
        key: str | None = None,
        id: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Publish messages together, all or none; they share one offset and keep their order.

        Args:
            values: The messages, 60 at most.
            key: What they are about, as in :meth:`publish`.
            id: As in :meth:`publish`; one for all of them.
            timeout: Seconds to try; the client's default when None.
        """
        if isinstance(values, dict):
            raise TypeError("publish_many would publish the keys of a dict: give a list, or call publish")
        if not 0 < len(values) <= BATCH_MESSAGES_MAX:
            raise ValueError(f"{len(values)} messages: publish 1 to {BATCH_MESSAGES_MAX} together")
        stored = [to_value(value) for value in values]
        size = sum(map(len, stored))
        if size > MESSAGE_BYTES_MAX:
            raise ValueError(
                f"{size} bytes to topic {self.name!r}: at most {MESSAGE_BYTES_MAX} together; store bulk elsewhere and "
                "publish where it is"
            )
        id = secrets.token_hex(ID_BYTES) if id is None else plain_name("message", id)
        unique = f"{self._keys.messages}{_hash(id if key is None else key):08x}{id}"
        names = [f"{unique}-{place:02d}" for place in range(len(values))]
        while True:
            lease_id = await self._retention.bucket(timeout)
            puts: list[Operation] = [Put(self._keys.bucket(lease_id), "")] if lease_id else []
            puts += [Put(name, value, lease=lease_id or None) for name, value in zip(names, stored, strict=True)]
            since = await recent_revision(self._client, names[0], timeout)
            seconds = self._client._core.config.timeout_seconds if timeout is None else in_seconds(timeout)
            verify = partial(published_at, self._client, self._keys, names[0], since, now() + seconds)
            try:
                offset = await commit_once(self._client, names[0], puts, timeout=seconds, id=id, verify=verify)
            except LeaseNotFoundError:
                if not lease_id:
                    raise
                self._retention.drop_bucket(lease_id)  # revoked, or this process was paused until it expired
                continue
            assert offset is not None, "a publication has no conditions"
            if offset > since:  # else it is that of an earlier call with this id
                note_revision(self._client, offset)
            await self._retention.published(len(values), size)
            return offset

    def subscribe(self, *, after: int | None = None, replay: bool = False, last: int | None = None) -> Subscriber:
        """Return a subscriber: read its ``messages()``, or itself to get a ``Resync`` too, where some are lost.

        Without arguments it gets messages from now on ("now" is when it is entered or first read).

        Args:
            after: Begin after this offset, as remembered from the last message handled. If the store has not come that
                far, it began anew: then this is a gap too, and the oldest message comes next.
            replay: Begin with the oldest message that is left.
            last: Begin with the last so many messages.
        """
        if (after is not None) + replay + (last is not None) > 1:
            raise ValueError("give one of after, replay, last")
        if after is not None:
            whole_number("after", after, least=0)
        if last is not None:
            whole_number("last", last)
        return Subscriber(self._client, self._keys, after=after, replay=replay, last=last)

    def consume(
        self,
        group: str,
        *,
        shards: int = 8,
        replay: bool = True,
        tries: int = 5,
        ttl: int | timedelta = 10,
        retry_delay: float | timedelta | None = None,
        keep: float | timedelta | None = None,
    ) -> GroupSubscriber:
        """Return a member of a consumer group: each message is handled by one member, at least once.

        Messages with the same key are handled one after the other, in their order. All others may be handled at the
        same time, and a slow one holds up nobody.

        Args:
            group: The group's name, without slashes.
            shards: Into how many parts the topic is divided; no more members than this have work. The same number at
                every member.
            replay: A new group begins with the oldest message that is left, not with the next one.
            tries: So many failures, and the message is put aside.
            ttl: Seconds after which the other members take over when this process dies.
            retry_delay: Seconds before a message is tried again after its first failure, 1 when None; four times as
                long after each further failure, 320 at most. 0 to try again at once.
            keep: Seconds that messages which were put aside are kept, at least; for ever when None.
        """
        return GroupSubscriber(
            self._client,
            self._keys,
            group,
            shards=shards,
            replay=replay,
            tries=tries,
            ttl=ttl,
            retry_delay=retry_delay,
            keep=keep,
        )

    async def trim(self, *, keep: int | None = None, through: int | None = None) -> int:
        """Delete old messages; return how many. This also works when the store is full.

        Args:
            keep: Keep the newest so many, and those published together with the oldest of them.
            through: Delete all up to and including this offset.
        """
        if (keep is None) == (through is None):
            raise ValueError("give keep or through")
        if through is not None:
            return await self._retention.trim(through=whole_number("through", through, least=0))
        assert keep is not None
        return await self._retention.trim(keep=whole_number("keep", keep, least=0))

    async def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the topic with its messages, consumer groups and dead letters; return the number of keys removed.

        Args:
            force: Delete it even if members of its consumer groups are running. They keep running, as new groups.
            timeout: Deadline of each request in seconds; defaults to the client's.

        Raises:
            InUseError: members of a consumer group are running.
        """
        client, keys = self._client, self._keys
        # Partitioners are deleted by name: the prefix "orders@" would also match those of the topic "orders@eu".
        groups = {item.key.split("/")[2] async for item in client.scan(keys.groups, timeout=timeout)}
        partitions = [keys.partitions(group) for group in sorted(groups)]
        steps = [partitions[at : at + DELETED_GROUPS] for at in range(0, len(partitions) or 1, DELETED_GROUPS)]
        buckets = await client.range(keys.buckets, prefix=True, timeout=timeout)

        async def remove(step: Sequence[str], deletes: Sequence[Delete]) -> int:
            members = [prefix + MEMBERS for prefix in step]
            what = f"topic {self.name!r}"
            return await delete_unless_in_use(client, what, deletes, in_use=members, force=force, timeout=timeout)

        for step in steps[1:]:
            await remove(step, [])  # refuse before anything is deleted
        removed = 0
        for step in steps:
            deletes = [Delete(prefix, prefix=True) for prefix in step]
            if step is steps[-1]:
                prefixes = keys.messages, keys.buckets, keys.groups, *keys.dead_letters()
                deletes += [Delete(keys.floor), *(Delete(prefix, prefix=True) for prefix in prefixes)]
            removed += await remove(step, deletes)
        for lease_id in {item.lease_id for item in buckets} - {0}:  # running publishers then open a new bucket
            with suppress(LeaseNotFoundError):
                await client.revoke_lease(lease_id, timeout=timeout)
        return removed

    async def messages(self, *, after: int = 0, limit: int = 0) -> list[Message]:
        """Return what is stored now, oldest first.

        Args:
            after: Only those with a higher offset.
            limit: At most this many, 0 for all.
        """
        whole_number("after", after, least=0)
        whole_number("limit", limit, least=0)
        page = await self._client.range(
            self._keys.messages, prefix=True, min_mod_revision=after + 1, sort_by="mod", limit=limit
        )
        return [to_message(self._keys, item) for item in page]

    def __repr__(self) -> str:
        return f"Topic({self.name!r})"


def _hash(key: str) -> int:
    return int.from_bytes(blake2b(key.encode("utf-8", "surrogateescape"), digest_size=4).digest(), "big")
