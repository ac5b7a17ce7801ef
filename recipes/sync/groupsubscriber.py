"""The blocking proxies of :mod:`recipes.groupsubscriber`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import groupsubscriber as source
from recipes.groupsubscriber import DRAIN_SECONDS
from recipes.sync.bridge import BlockingProxy, advance, call, enter, leave, run, working
from recipes.sync.lifecycle import Openable

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta
    from types import TracebackType
    from typing import Self

    from recipes.client.txn import Compare
    from recipes.groupsubscriber.deadletters import DeadLetter
    from recipes.subscriber import Message, Resync


class Delivery(BlockingProxy):
    """A message that this member has to handle; made by :class:`GroupSubscriber`.

    ``with`` it: when the body ends well the message is handled, which is stored in the background; when the body
    raises the message comes again. Or call :meth:`done` or :meth:`failed`, which return when it is stored.

    Attributes:
        message: The message.
        tries: How often it failed before.
    """

    _inner: source.Delivery

    @property
    def message(self) -> Message:
        """The message."""
        return self._inner.message

    @property
    def tries(self) -> int:
        """How often it failed before."""
        return self._inner.tries

    def guard(self) -> Compare:
        """Return the condition that this member still has the message's shard, for txns that handle the message."""
        return call(self._inner.guard)

    def done(self) -> None:
        """Say that the message is handled; return when that is stored.

        Raises:
            SessionLostError: the shard was lost meanwhile; another member gets the message again.
            ClientError: the servers refused to store it; it is tried again in the background.
        """
        run(self._inner.done())

    def failed(self, reason: str = "") -> None:
        """Say that the message failed: it comes again after a pause, or is put aside after too many tries.

        Raises:
            SessionLostError: the shard was lost meanwhile; another member gets the message again.
            ClientError: the servers refused to store it; it is tried again in the background.
        """
        run(self._inner.failed(reason))

    def reject(self, reason: str = "") -> None:
        """Put the message aside at once, since another try would not help. Raises what :meth:`failed` does."""
        run(self._inner.reject(reason))

    def release(self) -> None:
        """Give the message back as if it had never been handed out: the try does not count."""
        run(self._inner.release())

    def __enter__(self) -> Message:
        return enter(self._inner)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._inner, kind, error, traceback)


class GroupSubscriber(Openable):
    """A member of a consumer group; made by ``Topic.consume``.

    An iterator of :class:`Delivery`. Several threads may read it, to handle messages at the same time.

    Attributes:
        group: The group's name.
        last_gap: Where messages were trimmed before the group had handled them; None if that never happened.

    ::

        with topic.consume("billing") as deliveries:
            for delivery in deliveries:
                with delivery as message:
                    charge(message.json())
    """

    _inner: source.GroupSubscriber

    @property
    def group(self) -> str:
        """The group's name."""
        return self._inner.group

    @property
    def last_gap(self) -> Resync | None:
        """Where messages were trimmed before the group had handled them; None if that never happened."""
        return self._inner.last_gap

    def next(self, *, timeout: float | timedelta | None = None) -> Delivery:
        """Return the next message to handle.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopIteration: the subscription was closed.
            ForkedError: it was opened before the fork.
        """
        return cast("Delivery", self._wrap(run(self._inner.next(timeout=timeout))))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Delivery:
        return cast("Delivery", self._wrap(advance(self._inner)))

    def run(
        self,
        handler: Callable[[Message], None],
        *,
        concurrency: int = 1,
        retry_delay: float | timedelta | None = None,
        drain: float | timedelta = DRAIN_SECONDS,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Run ``handler(message)`` as a thread for each message, until :meth:`stop`, a cancellation or Ctrl-C.

        A message whose handler raises is logged with its traceback and tried again later; the others go on, except
        those with the same key, which wait. Servers that are away are waited for, from the start on. At its end it
        takes no more messages, and waits for the handlers under way. It joins the group and leaves it, unless the
        subscription is open already, and may be called again.

        Args:
            handler: Handles one message, which is done when it returns.
            concurrency: How many messages are handled at a time.
            retry_delay: As for ``Topic.consume``, which says it when None.
            drain: Seconds that handlers are given to end by themselves when it is stopped, or when their shard moves
                to another member. Then they are cancelled; a blocking one is waited for, and its outcome counts.
            timeout: Seconds for each message, after which its try has failed and its handler is no longer waited for;
                no limit when None.

        Raises:
            ClientError: the servers refused for good, for lack of permission say.
            RuntimeError: the subscription was closed.

        ::

            def charge(message: Message) -> None:
                bank.charge(message.json())

            topic.consume("billing").run(charge, concurrency=10)
        """
        run(
            self._inner.run(
                working(handler), concurrency=concurrency, retry_delay=retry_delay, drain=drain, timeout=timeout
            )
        )

    def stop(self) -> None:
        """End every :meth:`run` of this object: it takes no more messages, waits for those under way, and returns.

        If there is none, the next one returns at once. May be called by a signal's handler.
        """
        call(self._inner.stop)

    def dead_letters(self, *, limit: int = 100, timeout: float | timedelta | None = None) -> list[DeadLetter]:
        """Return messages that the group put aside, oldest first.

        Args:
            limit: At most so many.
            timeout: Deadline in seconds.
        """
        return run(self._inner.dead_letters(limit=limit, timeout=timeout))

    def retry(self, *ids: str, timeout: float | timedelta | None = None) -> int:
        """Have the group handle dead letters once more, with their tries forgotten: those with these ids, or all.

        The group need not be joined. Each comes to the member that has its shard, after others with the same key that
        were published later.

        Args:
            ids: The messages' ids.
            timeout: Deadline of each request in seconds.

        Returns:
            How many were given back.
        """
        return run(self._inner.retry(*ids, timeout=timeout))

    def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the group with its progress and dead letters, atomically; return the number of keys removed.

        The topic's messages stay. The group need not be joined.

        Args:
            force: Delete it even if members are running. They keep running, and start again with the oldest message.
            timeout: Deadline in seconds; defaults to the client's.

        Raises:
            InUseError: members are running; nothing was deleted.
        """
        return run(self._inner.delete(force=force, timeout=timeout))

    def open(self) -> Self:
        """Join the group.

        Raises:
            SizeConflictError: the other members divide the topic into another number of shards.
            ClientError: the servers could not be asked.
        """
        return cast("Self", self._wrap(run(self._inner.open())))

    def close(self) -> None:
        """Leave the group. Messages that were handed out and not done go to other members.

        May be called again. While the servers are away this goes on in the background, after the client's timeout or
        soon after a cancellation; messages that were handled last may come again then.
        """
        run(self._inner.close())
