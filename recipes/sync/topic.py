"""The blocking proxies of :mod:`recipes.topic`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import topic as source
from recipes._base.models import to_value
from recipes.sync.bridge import BlockingProxy, call, inner_client, run
from recipes.sync.serializing import serialized_values
from recipes.topic import MESSAGES_KEPT

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from recipes._base.models import Storable
    from recipes.subscriber import Message
    from recipes.sync.client import Client
    from recipes.sync.groupsubscriber import GroupSubscriber
    from recipes.sync.subscriber import Subscriber


class Topic(BlockingProxy):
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
        topic.publish('{"id": 7}')

        with topic.subscribe(replay=True) as subscriber:
            for message in subscriber.messages():
                print(message.offset, message.value)
    """

    _inner: source.Topic

    def __init__(
        self,
        client: Client,
        name: str,
        *,
        keep_messages: int | None = MESSAGES_KEPT,
        keep_seconds: float | timedelta | None = None,
        keep_bytes: int | None = None,
    ) -> None:
        self._inner = call(
            source.Topic,
            inner_client(client),
            name,
            keep_messages=keep_messages,
            keep_seconds=keep_seconds,
            keep_bytes=keep_bytes,
        )

    @property
    def name(self) -> str:
        """The topic's name, without slashes."""
        return self._inner.name

    def publish(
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
        return run(self._inner.publish(to_value(value), key=key, id=id, timeout=timeout))

    def publish_many(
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
        return run(self._inner.publish_many(serialized_values(values), key=key, id=id, timeout=timeout))

    def subscribe(self, *, after: int | None = None, replay: bool = False, last: int | None = None) -> Subscriber:
        """Return a subscriber: read its ``messages()``, or itself to get a ``Resync`` too, where some are lost.

        Without arguments it gets messages from now on ("now" is when it is entered or first read).

        Args:
            after: Begin after this offset, as remembered from the last message handled. If the store has not come that
                far, it began anew: then this is a gap too, and the oldest message comes next.
            replay: Begin with the oldest message that is left.
            last: Begin with the last so many messages.
        """
        return cast("Subscriber", self._wrap(call(self._inner.subscribe, after=after, replay=replay, last=last)))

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
        return cast(
            "GroupSubscriber",
            self._wrap(
                call(
                    self._inner.consume,
                    group,
                    shards=shards,
                    replay=replay,
                    tries=tries,
                    ttl=ttl,
                    retry_delay=retry_delay,
                    keep=keep,
                )
            ),
        )

    def trim(self, *, keep: int | None = None, through: int | None = None) -> int:
        """Delete old messages; return how many. This also works when the store is full.

        Args:
            keep: Keep the newest so many, and those published together with the oldest of them.
            through: Delete all up to and including this offset.
        """
        return run(self._inner.trim(keep=keep, through=through))

    def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the topic with its messages, consumer groups and dead letters; return the number of keys removed.

        Args:
            force: Delete it even if members of its consumer groups are running. They keep running, as new groups.
            timeout: Deadline of each request in seconds; defaults to the client's.

        Raises:
            InUseError: members of a consumer group are running.
        """
        return run(self._inner.delete(force=force, timeout=timeout))

    def messages(self, *, after: int = 0, limit: int = 0) -> list[Message]:
        """Return what is stored now, oldest first.

        Args:
            after: Only those with a higher offset.
            limit: At most this many, 0 for all.
        """
        return run(self._inner.messages(after=after, limit=limit))
