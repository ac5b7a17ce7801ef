"""Consumer groups: the members of a group share a topic's messages, and each message is handled at least once.

The topic is divided into shards by the beginning of the messages' ids; the members divide the shards
(:mod:`recipes.primitives.partitioner.partitioner`). Messages with the same key are handled one after the other, in
their order; all others may be handled at the same time, and a slow one holds up nobody.

Keys, below ``topics.groups/<topic>/<group>/``:

- ``begin`` is made by the first member, with "oldest" or "new"; its create revision is the group's beginning;
- ``shards/<number>``: how far the group is in a shard: :mod:`recipes.pubsub.consumer_group.offsets`;
- ``lost``: how many messages retention deleted before they were handled:
  :mod:`recipes.pubsub.consumer_group.lost_messages`.

Messages that failed too often are put aside: :mod:`recipes.pubsub.consumer_group.dead_letters`.

What a loop handled is stored in the background, one txn for all that came meanwhile. What a member handled in the last
tenth of a second before its process died may be handed out again.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from datetime import timedelta
from types import TracebackType
from typing import Self

from recipes._base.arguments import TimeLimit, duration, plain_name, whole_number
from recipes._base.callables import Handler
from recipes._base.lifecycle import Condition, Openable
from recipes._core.crash_isolation import POLL_SECONDS, is_isolating, worker_loop
from recipes._core.deletion import delete_unless_in_use
from recipes._core.handler_runner import Stoppable, handle
from recipes.client.cancellation import closing, opening
from recipes.client.client import Client
from recipes.client.forking import Origin
from recipes.client.retry import Retry
from recipes.client.txn import Compare, CreateRevision, Delete, Get, Put
from recipes.errors import ClientError, RecipeError
from recipes.primitives.keys import MEMBERS
from recipes.primitives.partitioner.partitioner import Partition, Partitioner
from recipes.pubsub.consumer_group.dead_letters import DeadLetter, DeadLetters
from recipes.pubsub.consumer_group.shard import Shard, ShardSettings
from recipes.pubsub.keys import BEGIN, TopicKeys
from recipes.pubsub.subscriber import Message, Resync

logger = logging.getLogger("recipes.groupsubscriber")

RETRY_SECONDS_MIN = 1.0
"""Pause before a failed message is handed out again; four times as long after each further failure."""

DRAIN_SECONDS = 30.0
"""How long the messages in hand may take when another member is to have their shard, unless ``run`` says it."""


def _text(show: Callable[[object], str], reason: object) -> str:
    """Return why a message failed. A broken ``__repr__`` or ``__str__`` must not keep it from being settled."""
    try:
        return show(reason)
    except Exception as error:
        return f"{type(reason).__name__} ({show.__name__}() raised {type(error).__name__})"


class Delivery:
    """A message that this member has to handle; made by :class:`GroupSubscriber`.

    ``async with`` it: when the body ends well the message is handled, which is stored in the background; when the body
    raises the message comes again. Or call :meth:`done` or :meth:`failed`, which return when it is stored.

    Attributes:
        message: The message.
        tries: How often it failed before.
    """

    def __init__(self, shard: Shard, message: Message, tries: int) -> None:
        self.message = message
        self.tries = tries
        self._shard = shard
        self._settled = False

    def guard(self) -> Compare:
        """Return the condition that this member still has the message's shard, for txns that handle the message."""
        return self._shard.partition.guard()

    async def done(self) -> None:
        """Say that the message is handled; return when that is stored.

        Raises:
            SessionLostError: the shard was lost meanwhile; another member gets the message again.
            ClientError: the servers refused to store it; it is tried again in the background.
        """
        if not self._settled:
            self._settled = True
            self._shard.done(self.message)
            await self._shard.stored()

    async def failed(self, reason: str = "") -> None:
        """Say that the message failed: it comes again after a pause, or is put aside after too many tries.

        Raises:
            SessionLostError: the shard was lost meanwhile; another member gets the message again.
            ClientError: the servers refused to store it; it is tried again in the background.
        """
        if not self._settled:
            self._settled = True
            self._shard.failed(self.message, _text(str, reason))
            await self._shard.stored()

    async def reject(self, reason: str = "") -> None:
        """Put the message aside at once, since another try would not help. Raises what :meth:`failed` does."""
        if not self._settled:
            self._settled = True
            self._shard.failed(self.message, _text(str, reason), final=True)
            await self._shard.stored()

    async def release(self) -> None:
        """Give the message back as if it had never been handed out: the try does not count."""
        if not self._settled:
            self._settled = True
            self._shard.give_back(self.message)

    async def __aenter__(self) -> Message:
        return self.message

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._settled:
            return
        if error is None:
            self._settled = True
            self._shard.done(self.message)
        elif isinstance(error, Exception):
            try:
                await self.failed(_text(repr, error))
            except RecipeError as refused:
                logger.info("%s", refused)  # the body's error says more
        else:  # cancelled: it neither succeeded nor failed
            await self.release()

    def __repr__(self) -> str:
        return f"Delivery({self.message.topic}/{self.message.id}, tries={self.tries})"


class GroupSubscriber(Openable):
    """A member of a consumer group; made by ``Topic.consume``.

    An async iterator of :class:`Delivery`. Several tasks may read it, to handle messages at the same time.

    Attributes:
        group: The group's name.
        last_gap: Where messages were trimmed before the group had handled them; None if that never happened.

    ::

        async with topic.consume("billing") as deliveries:
            async for delivery in deliveries:
                async with delivery as message:
                    await charge(message.json())
    """

    def __init__(
        self,
        client: Client,
        keys: TopicKeys,
        group: str,
        *,
        shards: int,
        replay: bool,
        tries: int,
        ttl: int | timedelta,
        retry_delay: float | timedelta | None = None,
        keep: float | timedelta | None = None,
    ) -> None:
        if "@" in group:
            raise ValueError(f"group name {group!r}: give a name without @")
        self.group = plain_name("group", group)
        self.last_gap: Resync | None = None
        self._client = client
        self._keys = keys
        self._base = keys.group(group)
        self._letters = DeadLetters(client, keys, group, keep=keep)
        self._shards = whole_number("shards", shards)
        self._tries = whole_number("tries", tries)
        self._replay = replay
        self._ttl = ttl
        self._partitioner = self._new_partitioner()
        self._retry_delay = RETRY_SECONDS_MIN
        if retry_delay is not None:
            self._retry_delay = duration("retry_delay", retry_delay, zero=True)
        self._runs = Stoppable()
        self._drains: list[float] = []
        """The drain period of each ``run`` in progress."""
        self._joining = asyncio.Lock()
        self._opened_by_run = False
        self._turn = asyncio.Lock()
        self._taking = False
        self._poll: asyncio.TimerHandle | None = None
        self._ready: deque[Shard] = deque()
        self._working: set[Shard] = set()
        self._condition = Condition()
        self._task: asyncio.Task[None] | None = None
        self._origin: Origin | None = None
        self._closed = False

    def _new_partitioner(self) -> Partitioner:
        return Partitioner(self._client, self._keys.partitioner(self.group), self._shards, ttl=self._ttl)

    async def next(self, *, timeout: float | timedelta | None = None) -> Delivery:
        """Return the next message to handle.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: there was none in time.
            StopAsyncIteration: the subscription was closed.
            ForkedError: it was opened before the fork.
        """
        async with TimeLimit(timeout, lambda time: f"no message for group {self.group!r} in {time}"):
            return await self.__anext__()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Delivery:
        while True:
            if self._closed:
                raise StopAsyncIteration
            if self._origin is not None:
                self._origin.check(f"the subscription of group {self.group!r}")
            self._taking = True  # before looking for suspects: see recipes._core.crash_isolation
            delivery = self._take_suspect() if self._is_worker and is_isolating() else self._take()
            self._taking = False
            if delivery is not None:
                return delivery
            if self._task is None:
                raise RuntimeError("the subscription is not open: enter it as a context manager first")
            if self._task.done():
                self._task.result()
                raise StopAsyncIteration
            await self._condition.wait()

    @property
    def _is_worker(self) -> bool:
        """Whether this member takes part in running suspects alone. An application's own loop may hold a message while
        it waits for something else, so it does only for its own suspects."""
        return bool(self._drains) or self._turn.locked()

    def _is_busy(self) -> bool:
        return self._is_worker and (self._taking or any(shard.is_busy for shard in self._working.copy()))

    def _take_suspect(self) -> Delivery | None:
        """Return this member's suspect if it is its turn; otherwise look again soon."""
        for shard in self._working:
            if shard.is_isolating and (message := shard.take()) is not None:
                return Delivery(shard, message, shard.tries(message))
        if self._poll is not None:
            self._poll.cancel()
        self._poll = asyncio.get_running_loop().call_later(POLL_SECONDS, self._condition.notify_all)
        return None

    def _take(self) -> Delivery | None:
        """Return a message of the next shard that has one, so that no shard waits for another."""
        while self._ready:
            shard = self._ready.popleft()
            message = shard.take()
            if message is not None:
                self._ready.append(shard)
                return Delivery(shard, message, shard.tries(message))
            shard.offered = False
        return None

    def _offered(self, shard: Shard) -> None:
        """Note that a shard may have messages."""
        if not shard.offered:
            shard.offered = True
            self._ready.append(shard)
        self._condition.notify_all()

    def _missed(self, gap: Resync) -> None:
        self.last_gap = gap
        if not gap.trimmed:
            logger.warning(
                "group %s of topic %s: the store began anew; the oldest message comes next", self.group, self._keys.name
            )
            return
        logger.warning(
            "group %s of topic %s: messages after offset %d, up to %d, were trimmed before they were handled",
            self.group,
            self._keys.name,
            gap.after,
            gap.trimmed,
        )

    async def run(
        self,
        handler: Callable[[Message], Awaitable[None] | None],
        *,
        concurrency: int = 1,
        retry_delay: float | timedelta | None = None,
        drain: float | timedelta = DRAIN_SECONDS,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Run ``handler(message)`` as a task for each message, until :meth:`stop`, a cancellation or Ctrl-C.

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

            async def charge(message: Message) -> None:
                await bank.charge(message.json())

            await topic.consume("billing").run(charge, concurrency=10)
        """
        if retry_delay is not None:
            self._retry_delay = duration("retry_delay", retry_delay, zero=True)

        work = Handler(handler, timeout)

        seconds = duration("drain", drain, zero=True)
        if self._closed and not self._opened_by_run:
            raise RuntimeError(f"{self!r} was closed: open it again, or make a new one with Topic.consume")

        def handle_message(delivery: Delivery) -> Awaitable[None]:
            task, handlers = asyncio.current_task(), delivery._shard.handlers
            assert task is not None, "a handler runs in a task"
            handlers.add(task)
            task.add_done_callback(handlers.discard)
            return work(delivery.message)

        async def open_and_handle() -> None:
            async with self._joining:
                if self._task is None or self._closed:
                    self._opened_by_run = True
                    await self._open_when_possible()
            await handle(self, handle_message, concurrency=concurrency, drain=seconds)

        self._drains.append(seconds)
        try:
            await self._runs.run(open_and_handle())
        finally:
            self._drains.remove(seconds)
            if self._opened_by_run and not self._drains:
                async with self._joining:
                    await self._leave()

    def stop(self) -> None:
        """End every :meth:`run` of this object: it takes no more messages, waits for those under way, and returns.

        If there is none, the next one returns at once. May be called by a signal's handler.
        """
        self._runs.stop()

    async def _open_when_possible(self) -> None:
        retry = Retry(logger, f"group {self.group!r} of topic {self._keys.name!r}", level=logging.WARNING)
        while True:
            try:
                await self._open()
                return
            except ClientError as error:
                self._partitioner = self._new_partitioner()  # each is opened once
                await retry.after(error)

    async def dead_letters(self, *, limit: int = 100, timeout: float | timedelta | None = None) -> list[DeadLetter]:
        """Return messages that the group put aside, oldest first.

        Args:
            limit: At most so many.
            timeout: Deadline in seconds.
        """
        return await self._letters.read(limit=limit, timeout=timeout)

    async def retry(self, *ids: str, timeout: float | timedelta | None = None) -> int:
        """Have the group handle dead letters once more, with their tries forgotten: those with these ids, or all.

        The group need not be joined. Each comes to the member that has its shard, after others with the same key that
        were published later.

        Args:
            ids: The messages' ids.
            timeout: Deadline of each request in seconds.

        Returns:
            How many were given back.
        """
        return await self._letters.revive(ids, timeout)

    async def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the group with its progress and dead letters, atomically; return the number of keys removed.

        The topic's messages stay. The group need not be joined.

        Args:
            force: Delete it even if members are running. They keep running, and start again with the oldest message.
            timeout: Deadline in seconds; defaults to the client's.

        Raises:
            InUseError: members are running; nothing was deleted.
        """
        partitions = self._keys.partitions(self.group)
        return await delete_unless_in_use(
            self._client,
            f"group {self.group!r} of topic {self._keys.name!r}",
            [Delete(prefix, prefix=True) for prefix in (self._base, partitions, *self._keys.dead_letters(self.group))],
            in_use=[partitions + MEMBERS],
            force=force,
            timeout=timeout,
        )

    # life

    async def open(self) -> Self:
        """Join the group.

        Raises:
            SizeConflictError: the other members divide the topic into another number of shards.
            ClientError: the servers could not be asked.
        """
        self._opened_by_run = False
        await self._open()
        return self

    async def _open(self) -> None:
        if self._closed:
            self._closed, self._task, self._working = False, None, set()
            self._partitioner = self._new_partitioner()
        self._origin = Origin()
        await opening(self._client, self._join(), lambda _: self._partitioner.close())
        self._replay = True  # if the store begins anew, all that is in it came after this
        self._task = asyncio.get_running_loop().create_task(self._run(), name=f"recipes-consume {self._base}")
        self._task.add_done_callback(self._ended)

    async def _join(self) -> None:
        await self._find_begin()
        await self._partitioner.open()

    async def _find_begin(self) -> int:
        """Return the offset after which the group begins, and write down which it is if nobody did."""
        begin = self._base + BEGIN
        result = await self._client.txn(
            when=[CreateRevision(begin) == 0],
            then=[Put(begin, "oldest" if self._replay else "new")],
            otherwise=[Get(begin)],
        )
        if result.succeeded:
            return 0 if self._replay else result.revision
        first = result.range(0).first
        return 0 if first is None or first.text == "oldest" else first.create_revision

    def _hand_over_seconds(self) -> float:
        return max(self._drains, default=DRAIN_SECONDS)

    async def _run(self) -> None:
        try:
            with worker_loop(self._is_busy):
                await self._partitioner.run(self._work, drain=sys.maxsize)  # each shard limits its own hand-over
        except Exception as error:
            if not self._closed:
                raise
            logger.info("%s: %s while it was closed", self._base, error)
        finally:
            self._condition.notify_all()

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.warning("group %r of topic %r no longer gets messages here: %s", self.group, self._keys.name, error)

    async def _work(self, partition: Partition) -> None:
        settings = ShardSettings(
            client=self._client,
            keys=self._keys,
            group=self.group,
            letters=self._letters,
            shards=self._shards,
            tries=self._tries,
            begin=self._find_begin,
            retry_delay=lambda: self._retry_delay,
            drain=self._hand_over_seconds,
            turn=self._turn,
            on_ready=self._offered,
            on_gap=self._missed,
        )
        shard = Shard(settings, partition)
        self._working.add(shard)
        try:
            await shard.run()
        finally:
            self._working.discard(shard)

    async def close(self) -> None:
        """Leave the group. Messages that were handed out and not done go to other members.

        May be called again. While the servers are away this goes on in the background, after the client's timeout or
        soon after a cancellation; messages that were handled last may come again then.
        """
        self._opened_by_run = False
        await self._leave()

    async def _leave(self) -> None:
        self._closed = True
        if self._origin is not None and self._origin.is_parent:
            return  # all there is belongs to the parent
        self._ready.clear()
        self._condition.notify_all()
        await closing(self._client, self._close(self._working, self._task, self._partitioner))

    @staticmethod
    async def _close(shards: set[Shard], task: asyncio.Task[None] | None, partitioner: Partitioner) -> None:
        """Leave; this may go on in the background while the subscription is opened again."""
        await asyncio.gather(*(shard.close() for shard in shards if shard.is_working))
        if task is not None:
            task.cancel()
            await asyncio.wait({task})
        await partitioner.close()

    def __repr__(self) -> str:
        return f"GroupSubscriber({self._keys.name!r}, {self.group!r})"
