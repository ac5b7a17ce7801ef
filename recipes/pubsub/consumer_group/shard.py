"""One shard of a consumer group while this member has it: reads its messages and stores how far they are handled.

What is handed out, in which order, and what the record says is decided by
:class:`recipes.pubsub.consumer_group.offsets.Backlog`. Here are the loop, the clock and the store: a task reads ahead,
another one writes the shard's key whenever something changed.

The key is written under the condition that the writer still has the claim and knows what it replaces, so a member that
was paused cannot turn the progress back. One txn at a time covers all that was handled since the last.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from recipes._base.callables import DRAINED
from recipes._base.lifecycle import Condition
from recipes._base.serialization import to_value
from recipes._core.crash_isolation import POLL_SECONDS, Suspect
from recipes._core.redelivery import is_too_large, retry_seconds
from recipes.client.background_cleanup import CUT_OFF
from recipes.client.cancellation import closing
from recipes.client.client import Client
from recipes.client.idempotent_writes import shielded
from recipes.client.retry import Retry, is_outage, is_transient
from recipes.client.txn import Get, ModRevision, Put
from recipes.client.types import TxnResult
from recipes.errors import ClientError, CompactedError, RecipeError, SessionLostError
from recipes.primitives.partitioner.partitioner import Partition
from recipes.pubsub.consumer_group.dead_letters import LETTER_BYTES_MAX, DeadLetters
from recipes.pubsub.consumer_group.lost_messages import count_handled_late, fold_expired
from recipes.pubsub.consumer_group.offsets import Aside, Backlog, ShardProgress
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.subscriber import Message, Resync, Subscriber

logger = logging.getLogger("recipes.groupsubscriber.shard")

STORE_SECONDS = 0.05
"""Pause after a record is written, for more messages to be stored with the next one."""

ALONG_MAX = 90
"""Writes of what is put aside or was revived, in one txn with the record, of at most 128 operations."""

REVIVED_MAX = 100
"""Revived messages that are handed out again at a time."""

RETRY_SECONDS_MAX = 320.0
"""The longest pause before another try."""


@dataclass(frozen=True, slots=True)
class ShardSettings:
    """What the shards of a group's member have in common.

    Attributes:
        client: The client.
        keys: The topic's keys.
        group: The group's name.
        letters: The group's dead letters.
        shards: Into how many parts the topic is divided.
        tries: So many failures, and a message is put aside.
        begin: Returns the offset at which the group began, for a shard that nobody has had yet.
        retry_delay: Returns the seconds before a second try.
        drain: Returns the seconds that messages in hand may take once their shard is revoked.
        turn: Held by the shard whose suspect is next to run alone.
        on_ready: Told when the shard may have messages to hand out.
        on_gap: Told when messages were trimmed before they were handled.
    """

    client: Client
    keys: TopicKeys
    group: str
    letters: DeadLetters
    shards: int
    tries: int
    begin: Callable[[], Awaitable[int]]
    retry_delay: Callable[[], float]
    drain: Callable[[], float]
    turn: asyncio.Lock
    on_ready: Callable[[Shard], None]
    on_gap: Callable[[Resync], None]


class Shard:
    """A shard of a topic, as long as this member has its partition.

    Attributes:
        partition: The claim.
        is_working: Whether the shard was taken over, and hands out messages.
        offered: Whether the member knows that there may be messages; the member's own mark.
        handlers: The tasks in which ``run`` handles messages of this shard; the member keeps it current.
    """

    def __init__(self, settings: ShardSettings, partition: Partition) -> None:
        self.partition = partition
        self.offered = False
        self.is_working = False
        self.handlers: set[asyncio.Task[object]] = set()
        self._settings = settings
        self._client = settings.client
        self._key = settings.keys.shard(settings.group, partition.number)
        self._backlog = Backlog(ShardProgress(0), tries_max=settings.tries)
        self._subscriber: Subscriber | None = None
        self._stored_at = 0
        self._offset = 0
        self._letters: list[Put] = []
        self._asides: list[Aside] = []
        self._ended: list[Message] = []
        self._ended_at = 0
        self._waiters: list[asyncio.Future[None]] = []
        self._changed = asyncio.Event()
        self._urgent = asyncio.Event()
        self._room = asyncio.Event()
        self._suspected = asyncio.Event()
        self._written = Condition()
        self._settled = Condition()
        self._loaded = False
        self._over = False
        self._tasks: list[asyncio.Task[object]] = []
        self._ending: asyncio.Task[None] | None = None

    # for the member

    def take(self) -> Message | None:
        """Return the next message to handle, None when there is none for now."""
        if not self.is_working:
            return None
        message = self._backlog.take()
        if self._backlog.must_be_stored:
            self._store_now()
        if not self._backlog.is_full:
            self._room.set()
        if message is None and self._backlog.suspect is not None:
            self._suspected.set()
        return message

    @property
    def is_busy(self) -> bool:
        """Whether messages are in hand."""
        return bool(self._backlog.in_hand)

    @property
    def is_isolating(self) -> bool:
        """Whether it is this shard's suspect that runs alone."""
        return self._backlog.is_isolating

    def tries(self, message: Message) -> int:
        """Return how often a message failed."""
        return self._backlog.tries(message)

    def done(self, message: Message) -> None:
        """Note that a message is handled; :meth:`stored` waits until the store knows.

        Raises:
            SessionLostError: the shard was lost or given up meanwhile.
        """
        self._check(message)
        self._backlog.done(message)
        self._has_changed()

    def failed(self, message: Message, reason: str, *, final: bool = False) -> None:
        """Note that a message could not be handled: it comes again after a pause, or is put aside.

        Raises:
            SessionLostError: the shard was lost or given up meanwhile.
        """
        self._check(message)
        if self._backlog.failed(message, reason, final=final):
            pause = min(retry_seconds(self._settings.retry_delay(), self._backlog.tries(message)), RETRY_SECONDS_MAX)
            asyncio.get_running_loop().call_later(pause, self._retry, message)
        self._has_changed()

    def _retry(self, message: Message) -> None:
        self._backlog.retry(message)
        self._offer()

    def give_back(self, message: Message) -> None:
        """Take back a message that was neither handled nor failed."""
        if not self._over:
            self._backlog.give_back(message)
            self._has_changed()

    def _check(self, message: Message) -> None:
        self.partition.check()
        if self._over:
            raise SessionLostError(
                f"message {message.topic}/{message.id}: its shard was given up before it was settled; it comes again"
            )

    def _has_changed(self) -> None:
        self._changed.set()
        if self._backlog.must_be_stored:
            self._urgent.set()
        self._settled.notify_all()
        self._offer()

    def _offer(self) -> None:
        if self.is_working and (not self.offered or self.is_isolating):
            self._settings.on_ready(self)

    async def stored(self) -> None:
        """Wait until all that is settled is stored.

        Raises:
            SessionLostError: the shard was lost before.
            ClientError: the servers refused; it is tried again in the background.
        """
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        self._store_now()
        await waiter

    def _store_now(self) -> None:
        self._changed.set()
        self._urgent.set()

    # life

    async def run(self) -> None:
        """Work on the shard until it is revoked, and what is in hand is settled.

        Raises:
            SessionLostError: it was lost.
            ClientError: the servers refuse.
        """
        loop = asyncio.get_running_loop()
        try:
            if not await self._take_over():
                return
            reader = loop.create_task(self._read())
            writer = loop.create_task(self._write())
            reviver = loop.create_task(self._read_revived())
            revoked = loop.create_task(self.partition.revoked.wait())
            self._tasks = [reader, writer, reviver, revoked, loop.create_task(self._isolate())]
            self.is_working = True
            await asyncio.wait([reader, writer, revoked], return_when=asyncio.FIRST_COMPLETED)
            if not revoked.done() and not self._over:
                for task in (reader, writer):
                    if task.done():
                        task.result()
            self.is_working = False
            writer.add_done_callback(lambda _: self._settled.notify_all())
            await self._drain(writer)
        finally:
            await closing(self._client, self.close())

    async def _drain(self, writer: asyncio.Task[None]) -> None:
        """Wait for the messages in hand. Handlers that outlast the drain period end before the shard moves."""
        seconds = self._settings.drain()
        try:
            async with asyncio.timeout(seconds):
                while self._backlog.in_hand and not writer.done():
                    await self._settled.wait()
        except TimeoutError:
            logger.warning("%r: messages were not finished %g s after it was revoked", self.partition, seconds)
            for task in self.handlers:
                task.cancel(DRAINED)
            if self.handlers:
                await asyncio.wait(self.handlers)

    async def _isolate(self) -> None:
        """Let each suspect run while no other job of this process does."""
        backlog = self._backlog
        while True:
            await self._suspected.wait()
            async with self._settings.turn:
                self._suspected.clear()
                if (message := backlog.suspect) is None:
                    continue
                suspect = Suspect(is_last=backlog.tries(message) + 1 >= self._settings.tries)
                try:
                    while not suspect.try_start():  # noqa: ASYNC110 - worker loops may be on other threads
                        await asyncio.sleep(POLL_SECONDS)
                    backlog.isolate()
                    self._store_now()
                    while backlog.is_isolating:
                        await self._written.wait()
                finally:
                    suspect.close()
            if backlog.suspect is not None:
                self._suspected.set()
            self._settings.on_ready(self)

    async def close(self) -> None:
        """Store what was handled, and that this member does not have the shard any more. May be called again."""
        self.is_working = False
        self._over = True
        if self._ending is None:
            self._ending = asyncio.get_running_loop().create_task(self._end())
        try:
            await asyncio.wait({self._ending})
        except asyncio.CancelledError as error:
            if error.args == (CUT_OFF,):  # the client ends
                self._ending.cancel()
            raise

    async def _end(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        error: Exception | None = None
        try:
            if self._loaded and not self.partition.lost.is_set():
                await self._store(owner=False)
                while self._backlog.has_more:
                    await self._store(owner=False)
        except (RecipeError, RuntimeError) as failure:  # a RuntimeError says that the client is closed already
            error = failure
        if self._subscriber is not None:
            self._subscriber.close()
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(error or self.partition.lost_error())
        if error is not None:
            logger.info("%s: %s", self._key, error)

    # reading

    async def _read(self) -> None:
        settings = self._settings
        span = settings.keys.span(self.partition.number, settings.shards)
        subscriber = Subscriber(self._client, settings.keys, after=self._offset, span=span)
        self._subscriber = subscriber
        while True:
            while self._backlog.is_full:
                self._room.clear()
                await self._room.wait()
            found = await anext(subscriber)
            if isinstance(found, Message):
                self._backlog.read([found, *subscriber._rest(found.offset)])
                self._offer()
                continue
            settings.on_gap(found)
            if not found.trimmed:
                raise SessionLostError(f"{self._key}: the store began anew; the shard is taken over again")
            try:
                await shielded(fold_expired(self._client, settings.keys))  # before the record moves past the gap
            except ClientError as error:
                logger.warning("topic %s: lost messages were not counted: %s", settings.keys.name, error)

    async def _read_revived(self) -> None:
        """Hand out what was put aside and is to be handled once more, as it comes."""
        letters = self._settings.letters
        first, end = letters.revived_in(self._settings.keys.span(self.partition.number, self._settings.shards))
        retry = Retry(logger, self._key)
        while True:
            try:
                page = await self._client.range(first, range_end=end, limit=REVIVED_MAX)
                if page.revision < self._ended_at:
                    continue  # it may have what ended meanwhile
                self._backlog.revive(map(letters.revived, page), are_all=not page.more)
                self._offer()
                if page.more:
                    await self._settled.wait()
                    continue
                events = self._client.watch(first, range_end=end, deletes=False, start_revision=page.revision + 1)
                async with events:
                    await events.next()
                retry.reset()
            except ClientError as error:
                if is_transient(error) or isinstance(error, CompactedError):
                    await retry.backoff(error)
                    continue
                # A role may not have these keys; the group works without them.
                logger.warning("%s: dead letters that are given back do not come here: %s", self._key, error)
                self._backlog.revive((), are_all=True)
                return

    # the shard's key

    async def _take_over(self) -> bool:
        """Read the group's progress and enter this member as the owner; return False if revoked before that."""
        retry = Retry(logger, self._key, stop=self.partition.revoked)
        while not self.partition.revoked.is_set():
            try:
                if not self._loaded:
                    await self._load()
                await self._store(owner=True)
            except ClientError as error:
                await retry.after(error)
            else:
                self._backlog.taken_over(self._stored_at)
                return True
        self._loaded = False  # nothing was handled, so there is nothing to store
        return False

    async def _load(self) -> None:
        item = await self._client.get(self._key)
        progress = ShardProgress(await self._settings.begin()) if item is None else ShardProgress.decode(item.value)
        self._stored_at = 0 if item is None else item.mod_revision
        self._offset = progress.offset
        self._backlog = Backlog(progress, tries_max=self._settings.tries)
        self._loaded = True

    async def _write(self) -> None:
        """Keep the key up to date."""
        retry = Retry(logger, f"{self._key}: what was handled could not be stored", level=logging.WARNING)
        while True:
            await self._changed.wait()
            try:
                await self._store(owner=True)
            except ClientError as error:
                await retry.backoff(error)
                continue
            retry.reset()
            try:
                async with asyncio.timeout(STORE_SECONDS):
                    await self._urgent.wait()
            except TimeoutError:
                pass

    async def _store(self, *, owner: bool) -> None:
        """Write the record, and wake those who wait for it.

        Raises:
            SessionLostError: the claim is gone.
            ClientError: the servers refused.
        """
        self._changed.clear()
        self._urgent.clear()
        self._add_ends()
        waiters: list[asyncio.Future[None]] = []
        if not self._backlog.has_more:  # else some wait for what the next txn has
            waiters, self._waiters = self._waiters, []
        if self._subscriber is not None:
            self._backlog.read_through(self._subscriber.position)
        record = self._backlog.progress(self.partition.fencing_token if owner else 0).encode()
        settled = len(self._backlog.settled)
        try:
            floor = await self._replace(record)
        except BaseException as error:
            self._changed.set()
            if isinstance(error, ClientError):
                for waiter in waiters:
                    if not waiter.done():
                        waiter.set_exception(error)
            else:
                self._waiters += waiters
            raise
        for message in self._ended:
            self._backlog.forget(message)
            self._ended_at = self._stored_at
            self._settled.notify_all()
        self._letters.clear()
        self._asides.clear()
        self._ended.clear()
        self._backlog.stored()
        self._written.notify_all()
        if self._backlog.must_be_stored:
            self._store_now()
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._offer()
        late = sum(count for offset, count in self._backlog.settled[:settled] if offset <= floor)
        del self._backlog.settled[:settled]
        if late:
            await shielded(count_handled_late(self._client, self._settings.keys, self._settings.group, late))

    async def _replace(self, record: bytes) -> int:
        """Write the record; return the topic's floor at that moment."""
        keys = self._settings.keys
        retry = Retry(logger, self._key, on=is_outage)
        letters = self._settings.letters
        ends = [letters.ending(message) for message in self._ended]

        def commit(lasting: Sequence[Put]) -> Awaitable[TxnResult]:
            return self._client.txn(
                when=[self.partition.guard(), ModRevision(self._key) == self._stored_at],
                then=[Get(keys.floor), Put(self._key, record), *lasting, *ends],
                otherwise=[Get(keys.floor), Get(self._key)],
            )

        while True:
            self.partition.check()
            try:
                result = await letters.write(self._letters, commit)
            except ClientError as error:
                if self._letters and is_too_large(error):
                    for aside in self._asides:
                        await letters.write_singly(aside, self.partition.guard())
                    self._letters.clear()
                else:
                    await retry.after(error)
                continue
            floor = keys.gone(result.range(0).first, ())
            if result.succeeded:
                self._stored_at = result.revision
                return floor
            found = result.range(1).first
            if found is None or found.mod_revision <= self._stored_at:
                raise self.partition.lost_error()
            if found.value != record and ShardProgress.decode(found.value).owner != self.partition.fencing_token:
                raise self.partition.lost_error()
            self._stored_at = found.mod_revision  # an attempt of this member whose answer was lost
            if found.value == record:
                return floor

    def _add_ends(self) -> None:
        """Choose what is written along with the record: the ends of revived messages, and new dead letters."""
        if self._asides or self._ended:
            return  # those of an attempt that failed go first
        backlog = self._backlog
        size = 0
        while backlog.ended and len(self._ended) < ALONG_MAX // 2:
            self._ended.append(backlog.ended.popleft())
        while backlog.aside and len(self._letters) + len(self._ended) < ALONG_MAX:
            aside = backlog.aside[0]
            message = aside.message
            letter = self._settings.letters.letter(aside)
            size += sum(len(to_value(put.value)) for put in letter)
            if self._letters and size > LETTER_BYTES_MAX:
                return
            self._letters += letter
            self._asides.append(backlog.aside.popleft())
            backlog.was_put_aside(message)
            if backlog.ended and backlog.ended[-1] is message:  # its second end
                self._ended.append(backlog.ended.pop())
            logger.error(
                "%s/%s failed %d times and is put aside: %s", message.topic, message.id, aside.tries, aside.reason
            )
