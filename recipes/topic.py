"""Publishing to a topic, and how long its messages stay. Messages are keys, and their order is the store's.

Keys, below the client's namespace:

===========================  ===================================================================================
``topics/<topic>/<id>``      one a message; the id begins with 8 hexadecimal digits that choose the message's shard
``topics.floor/<topic>``     the highest offset that was trimmed
``topics.buckets/<topic>/``  time buckets, see below
``topics.groups/<topic>/``   how far consumer groups are: :mod:`recipes.groupsubscriber`
``topics.dead/<topic>/``     messages that a consumer group gave up: :mod:`recipes.groupsubscriber.deadletters`
===========================  ===================================================================================

A message's offset is its mod revision, so all subscribers see one total order, and an offset is all that a subscriber
has to remember. :mod:`recipes.subscriber` reads.

A topic is for events, not for bulk: the store keeps everything in memory, and stops all writes when its quota is used
up. So a message has a size limit, and a topic has an end: the oldest messages go when there are too many, or when their
time has passed. Subscribers that had not read them are told.

Messages that are kept for a time go by themselves, with a lease. One lease serves many messages: a publisher attaches
all of a tenth of the time to the same one, a *bucket*, then makes the next. The lease lives longer by that tenth, so
every message stays at least as long as was promised. No clock but the publisher's own steady one matters. A bucket has
two keys below ``topics.buckets/<topic>/``:

- ``<lease hex>`` is written with each message, so its mod revision is the offset of the bucket's last message. The key
  stays when the lease has ended, and so tells subscribers which messages they missed;
- ``<lease hex>/live`` goes with the lease, which tells that the messages are gone.

A publisher that makes a bucket enters those that have ended into the topic's floor, and removes their keys.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import secrets
from collections.abc import Iterable, Sequence
from datetime import timedelta
from hashlib import blake2b

from recipes._base.arguments import duration, plain_name, whole_number
from recipes._base.models import Storable, to_value
from recipes.client.client import Client
from recipes.client.clock import now
from recipes.client.forking import tell_after_fork
from recipes.client.safe_writes import commit_once
from recipes.client.txn import Delete, Get, ModRevision, Operation, Put, Txn
from recipes.client.types import KeyValue
from recipes.errors import ClientError, LeaseNotFoundError, OutcomeUnknownError, UnavailableError
from recipes.groupsubscriber import GroupSubscriber
from recipes.session import TTL_SECONDS_MIN
from recipes.subscriber import Message, Subscriber, TopicKeys

logger = logging.getLogger(__name__)

MESSAGES_KEPT = 100_000
"""Messages that a topic keeps unless told otherwise."""

MESSAGE_BYTES_MAX = 1024 * 1024
"""Bytes published together; servers accept requests of 1.5 MiB."""

BATCH_MESSAGES_MAX = 60
"""Messages of one :meth:`Topic.publish_many`, in a txn of at most 128 operations."""

TRIM_KEYS = 100
"""Messages deleted in one txn, below the limit of 128 operations."""

TRIM_LOOKED_AT = 10_000
"""Keys read at a time to find out where to trim."""

TRIM_EVERY_MAX = 1000
"""After so many messages at the latest a publisher looks whether there are too many."""

ID_BYTES = 8
"""Random bytes in a message's id."""

BUCKETS = 10
"""Stretches into which the time is divided: a message may stay longer than promised by one of them."""

ENDED_AT_ONCE = 50
"""Ended buckets that are removed in one txn, of at most 128 operations."""


class Topic:
    """A named stream of messages that are stored, so that subscribers may come late or be away for a while.

    Args:
        client: The client; topics are below its namespace.
        name: The topic's name, without slashes.
        keep_messages: The newest so many are kept, at least; a tenth more may be there. None for no limit.
        keep_seconds: Messages that this object publishes are kept for so long, at least. None for ever. Each object
            makes leases of its own, so publish through one as long as you can.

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
    ) -> None:
        self.name = plain_name("topic", name)
        self._client = client
        self._keys = TopicKeys(name)
        self._keep = None if keep_messages is None else whole_number("keep_messages", keep_messages)
        self._retention: Retention | None = None
        if keep_seconds is not None:
            self._retention = Retention(client, self._keys, duration("keep_seconds", keep_seconds))
        self._trim_every = min(TRIM_EVERY_MAX, max(1, (self._keep or 0) // 10))
        # Begun anywhere, so that a thousand processes that publish one message each look once, not never.
        self._untrimmed = random.randrange(self._trim_every)

    async def publish(
        self,
        value: Storable,
        *,
        key: str | None = None,
        id: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Publish one message; return its offset.

        A publication whose answer was lost is recognised, so it happens once.

        Args:
            value: The message: text, bytes, or as JSON a dict, a list, a dataclass or a pydantic model.
            key: What it is about. Messages about the same go to the same member of a consumer group, in their order.
            id: Publish only if no message with this id is stored, and return the offset of the one that is: the id of
                an ``OutcomeUnknownError``, to repeat that call with the same key, or a name of your own, without
                slashes.
            timeout: Seconds to try; the client's default when None.

        Raises:
            OutcomeUnknownError: the message may or may not have been published. Its ``id`` repeats the call safely.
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
            lease_id = 0
            puts: list[Operation] = []
            if self._retention is not None:
                lease_id, bucket = await self._retention.bucket(timeout=timeout)
                puts.append(Put(bucket, ""))
            puts += [Put(name, value, lease=lease_id or None) for name, value in zip(names, stored, strict=True)]
            try:
                offset = await commit_once(self._client, names[0], puts, timeout=timeout, id=id)
            except LeaseNotFoundError:
                if self._retention is None:
                    raise
                self._retention.drop(lease_id)  # this process stood still for longer than messages are kept
                continue
            assert offset is not None, "a publication has no conditions"
            await self._trim_now_and_then(len(values))
            return offset

    async def _trim_now_and_then(self, published: int) -> None:
        if self._keep is None:
            return
        self._untrimmed += published
        if self._untrimmed < self._trim_every:
            return
        self._untrimmed = 0
        try:
            deleted = await self.trim(keep=self._keep)
        except ClientError as error:  # the message is published; the next publisher trims
            logger.warning("topic %s was not trimmed: %s", self.name, error)
            return
        if deleted:
            logger.info("topic %s: %d messages beyond the newest %d are gone", self.name, deleted, self._keep)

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
        """Delete old messages; return how many.

        Args:
            keep: Keep the newest so many, and those published together with the oldest of them.
            through: Delete all up to and including this offset.
        """
        if (keep is None) == (through is None):
            raise ValueError("give keep or through")
        if through is not None:
            return await self._trim_through(whole_number("through", through, least=0))
        assert keep is not None
        whole_number("keep", keep, least=0)
        deleted = 0
        while True:
            count = (await self._client.range(self._keys.messages, prefix=True, count_only=True)).count
            surplus = min(count - keep, TRIM_LOOKED_AT)
            if surplus <= 0:
                return deleted
            oldest = await self._client.range(
                self._keys.messages, prefix=True, sort_by="mod", limit=surplus + 1, keys_only=True
            )
            if len(oldest) > surplus:
                last = oldest[surplus].mod_revision - 1
            elif keep == 0 and oldest:
                last = oldest[-1].mod_revision
            else:
                return deleted  # others trimmed meanwhile
            now = await self._trim_through(last)
            if not now:
                return deleted
            deleted += now

    async def _trim_through(self, through: int) -> int:
        deleted = 0
        while True:
            page = await self._client.range(
                self._keys.messages,
                prefix=True,
                max_mod_revision=through,
                sort_by="mod",
                limit=TRIM_KEYS,
                keys_only=True,
            )
            if not page:
                return deleted
            floor = await self._client.get(self._keys.floor)
            highest = max(page[-1].mod_revision, 0 if floor is None else int(floor.value))
            result = await self._client.txn(
                when=[ModRevision(self._keys.floor) == (0 if floor is None else floor.mod_revision)],
                then=[Put(self._keys.floor, str(highest)), *_deletes(page)],
            )
            if result:
                deleted += len(page)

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
        return [self._keys.message(item) for item in page]

    def __repr__(self) -> str:
        return f"Topic({self.name!r})"


class Retention:
    """The leases with which one publisher's messages go when their time has passed.

    Args:
        client: The client.
        keys: The topic's keys.
        seconds: How long messages are to be kept.
    """

    def __init__(self, client: Client, keys: TopicKeys, seconds: float) -> None:
        self._client = client
        self._keys = keys
        self._bucket_seconds = max(TTL_SECONDS_MIN, math.ceil(seconds / BUCKETS))
        self._ttl = math.ceil(seconds) + self._bucket_seconds
        self._lease_id = 0
        self._until = 0.0
        self._making = asyncio.Lock()
        tell_after_fork(self)

    def after_fork(self) -> None:
        """Share the lease with the parent, and wait for none of its tasks."""
        self._making = asyncio.Lock()

    async def bucket(self, *, timeout: float | timedelta | None) -> tuple[int, str]:
        """Return the lease for messages published now, and the key to write with them.

        Raises:
            UnavailableError: no lease could be had.
        """
        async with self._making:
            if not self._lease_id or now() >= self._until:
                try:
                    await self._make(timeout)
                except OutcomeUnknownError as error:  # what it left behind ends by itself
                    raise UnavailableError(f"no lease for messages of topic {self._keys.name!r}: {error}") from error
            return self._lease_id, f"{self._keys.buckets}{self._lease_id:x}"

    def drop(self, lease_id: int) -> None:
        """Make a new bucket for the next message: this lease is gone."""
        if lease_id == self._lease_id:
            self._lease_id = 0

    async def _make(self, timeout: float | timedelta | None) -> None:
        until = now() + self._bucket_seconds
        lease_id = await self._client.grant_lease(self._ttl, lease_id=secrets.randbits(62) + 1, timeout=timeout)
        found = await self._client.txn(
            then=[Get(self._keys.floor), Get(self._keys.buckets, prefix=True, keys_only=True)], timeout=timeout
        )
        floor, buckets = found.range(0).first, found.range(1)
        names = {item.key for item in buckets}
        ended = [name for name in names if not name.endswith("/live") and f"{name}/live" not in names][:ENDED_AT_ONCE]
        live = Put(f"{self._keys.buckets}{lease_id:x}/live", "", lease=lease_id)
        tidy: list[Operation] = []
        if ended:
            gone = self._keys.gone(floor, buckets)
            seen = 0 if floor is None else floor.mod_revision
            # Somebody else may be tidying up too; then it is done already.
            tidy = [
                Txn([ModRevision(self._keys.floor) == seen], [Put(self._keys.floor, str(gone)), *map(Delete, ended)])
            ]
        await self._client.txn(then=[live, *tidy], timeout=timeout)
        self._lease_id, self._until = lease_id, until


def _hash(key: str) -> int:
    return int.from_bytes(blake2b(key.encode("utf-8", "surrogateescape"), digest_size=4).digest(), "big")


def _deletes(page: Iterable[KeyValue]) -> list[Operation]:
    return [Delete(item.raw_key) for item in page]
