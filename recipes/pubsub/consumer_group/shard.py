"""A shard owned by this member: reads its messages and commits its offsets.

:class:`recipes.pubsub.consumer_group.offsets.Backlog` decides the delivery order and the record's content. This module
does the I/O: one task prefetches messages, and another commits the record whenever it changes.

Messages are not claimed one by one, as queue items are. The partitioner claims the whole shard, which keeps each key's
messages in order, and the next owner recovers from the committed record.

A commit is conditional on the claim and on the previous record, so a member that was paused cannot roll back progress.
One txn is in flight at a time, and covers everything processed since the previous one.

A commit that a full store rejects is repeated with less: without tracebacks, with short error texts, without its dead
letters, and then without the attempt counts. A postponed letter's message stays pending until the letter is written.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, replace
from functools import partial

from recipes._base.lifecycle import Condition, start_detached
from recipes._base.loggers import get_logger
from recipes._base.serialization import to_value
from recipes._core.crash_isolation import Suspicion, process_isolation
from recipes._core.dispatcher import Dispatched
from recipes._core.first_write import create_key
from recipes._core.redelivery import SHORT_ERROR_CHARS, is_store_full, is_too_large, retry_seconds
from recipes._core.stop_signal import StopReason
from recipes.client.cancellation import closing
from recipes.client.client import Client
from recipes.client.event_loops.background_cleanup import CUT_OFF
from recipes.client.event_loops.cross_thread import post_unless_closed
from recipes.client.idempotent_writes import shielded
from recipes.client.retry import Retry, is_outage, is_transient
from recipes.client.txn import Get, ModRevision, Put
from recipes.client.types import TxnResult
from recipes.errors import ClientError, CompactedError, RecipeError, SessionLostError
from recipes.primitives.partitioner.partitioner import Partition
from recipes.pubsub.consumer_group.dead_letters import LETTER_BYTES_MAX, REASON_CHARACTERS_MAX, DeadLetters
from recipes.pubsub.consumer_group.lost_messages import count_handled_late, fold_expired
from recipes.pubsub.consumer_group.offsets import Backlog, PendingLetter, ShardProgress
from recipes.pubsub.handled_messages import had_handled
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.subscriber import Message, Resync, Subscriber

logger = get_logger("recipes.groupsubscriber.shard")

STORE_SECONDS = 0.05
"""Delay after a commit, to batch more messages into the next one."""

EXTRA_WRITES_MAX = 90
"""Maximum dead-letter writes and deletions per commit, within the limit of 128 operations per txn."""

REVIVED_MAX = 100
"""Revived messages read per request."""

POSTPONED_SECONDS = 1.0
"""The interval between attempts to write a dead letter that a full store has rejected."""

RETRY_SECONDS_MAX = 320.0
"""The maximum retry backoff."""


@dataclass(frozen=True, slots=True)
class ShardSettings:
    """Settings shared by all shards of a member.

    Attributes:
        client: The client.
        keys: The topic's keys.
        group: The group's name.
        letters: The group's dead letters.
        shards: The number of shards.
        tries: The number of attempts before a message is dead-lettered.
        begin: Returns the group's start offset, for a shard that has no record yet.
        retry_delay: Returns the seconds before the first retry.
        drain: Returns the seconds that in-flight messages may take once their shard is revoked.
        on_ready: Called when the shard may have messages to deliver.
        on_gap: Called when messages were trimmed before they were processed.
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
    on_ready: Callable[[Shard], None]
    on_gap: Callable[[Resync], None]


class Shard:
    """A shard of a topic, for as long as this member owns its partition.

    Attributes:
        partition: The claim on the shard.
        is_working: Whether the takeover is complete and the shard delivers messages.
        offered: Whether the shard is in the member's ready list. Maintained by the member.
    """

    def __init__(self, settings: ShardSettings, partition: Partition) -> None:
        self.partition = partition
        self.offered = False
        self.is_working = False
        self._settings = settings
        self.fields = {"topic": settings.keys.name, "group": settings.group}  # for log records
        self._client = settings.client
        self._key = settings.keys.shard(settings.group, partition.number)
        self._backlog = Backlog(ShardProgress(0), tries_max=settings.tries)
        self._subscriber: Subscriber | None = None
        self._stored_at = 0
        self._offset = 0
        self._letters: list[Put] = []
        self._pending: list[PendingLetter] = []
        self._ended: list[Message] = []
        self._ended_at = 0
        self._resume_at = 0.0
        self._waiters: list[asyncio.Future[None]] = []
        self._changed = asyncio.Event()
        self._urgent = asyncio.Event()
        self._room = asyncio.Event()
        self._attempts: set[Dispatched] = set()
        self._isolation = process_isolation()
        self._isolated: dict[str, Suspicion] = {}  # until their outcomes are committed
        self._offer_from_thread = partial(post_unless_closed, asyncio.get_running_loop(), self._offer)
        self._settled = Condition()
        self._loaded = False
        self._over = False
        self._tasks: list[asyncio.Task[object]] = []
        self._ending: asyncio.Task[None] | None = None

    # for the member

    def take(self) -> Message | None:
        """Return the next message to process, or None if none is available."""
        if not self.is_working:
            return None
        message = self._backlog.take(self._admit)
        if self._backlog.must_be_stored:
            self._store_now()
        if not self._backlog.is_full:
            self._room.set()
        return message

    def _admit(self, message: Message, suspicion: Suspicion) -> bool:
        is_admitted = self._isolation.enter(suspicion, self._offer_from_thread)
        if is_admitted:
            self._isolated[message.id] = suspicion
        return is_admitted

    def _leave_isolation(self) -> None:
        has_ended = self._ending is not None and self._ending.done()
        for message_id in [one for one in self._isolated if has_ended or not self._backlog.is_counted(one)]:
            self._isolation.leave(self._isolated.pop(message_id))

    def add_attempt(self, attempt: Dispatched) -> None:
        """Record an attempt that the end of a handover has to stop, until :meth:`remove_attempt`."""
        self._attempts.add(attempt)

    def remove_attempt(self, attempt: Dispatched) -> None:
        """Record that an attempt has ended."""
        self._attempts.remove(attempt)
        self._settled.notify_all()

    def tries(self, message: Message) -> int:
        """Return the number of failed attempts of a message."""
        return self._backlog.tries(message)

    def done(self, message: Message) -> None:
        """Mark a message as processed. :meth:`stored` waits for the commit.

        Raises:
            SessionLostError: the shard was lost or released.
        """
        self._check(message)
        self._backlog.done(message)
        self._has_changed()

    def failed(
        self, message: Message, reason: str, *, delay: float | None = None, final: bool = False, traceback: str = ""
    ) -> None:
        """Count a failed attempt. The message is redelivered after ``delay`` or the backoff, or dead-lettered.

        Raises:
            SessionLostError: the shard was lost or released.
        """
        self._check(message)
        if self._backlog.failed(message, reason, final=final, traceback=traceback):
            pause = min(retry_seconds(self._settings.retry_delay(), self._backlog.tries(message)), RETRY_SECONDS_MAX)
            asyncio.get_running_loop().call_later(
                pause if delay is None else delay, self._retry, message, context=Context()
            )
        self._has_changed()

    def _retry(self, message: Message) -> None:
        self._backlog.retry(message)
        self._offer()

    def requeue(self, message: Message) -> None:
        """Queue a message for redelivery without counting an attempt."""
        if not self._over:
            self._backlog.requeue(message)
            self._has_changed()

    def _check(self, message: Message) -> None:
        self.partition.check()
        if self._over:
            raise SessionLostError(
                f"message {message.topic}/{message.id}: its shard was released before it was settled; it will "
                "be redelivered"
            )

    def _has_changed(self) -> None:
        self._changed.set()
        if self._backlog.must_be_stored:
            self._urgent.set()
        self._settled.notify_all()
        self._offer()

    def _offer(self) -> None:
        if self.is_working and not self.offered:
            self._settings.on_ready(self)

    async def stored(self) -> None:
        """Wait until all settled messages are committed.

        Raises:
            SessionLostError: the shard was lost first.
            ClientError: the commit failed; it is retried in the background.
        """
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        self._store_now()
        await waiter

    def _store_now(self) -> None:
        self._changed.set()
        self._urgent.set()

    # lifecycle

    async def run(self) -> None:
        """Serve the shard until it is revoked and its in-flight messages are settled.

        Raises:
            SessionLostError: the shard was lost.
            ClientError: a permanent error occurred.
        """
        loop = asyncio.get_running_loop()
        try:
            if not await self._take_over():
                return
            reader = loop.create_task(self._read())
            writer = loop.create_task(self._write())
            reviver = loop.create_task(self._read_revived())
            revoked = loop.create_task(self.partition.revoked.wait())
            self._tasks = [reader, writer, reviver, revoked]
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
        """Wait for in-flight messages. Handlers that exceed the drain period are cancelled before the shard moves."""
        seconds = self._settings.drain()
        try:
            async with asyncio.timeout(seconds):
                while self._backlog.in_flight and not writer.done():
                    await self._settled.wait()
        except TimeoutError:
            logger.warning(
                "%r: messages are still in progress %g s after the shard was revoked",
                self.partition,
                seconds,
                extra=self.fields,
            )
            for attempt in self._attempts.copy():
                attempt.stop(StopReason.DRAIN)
            while self._attempts:
                await self._settled.wait()

    async def close(self) -> None:
        """Commit the final progress and give up ownership of the shard. Idempotent."""
        self.is_working = False
        self._over = True
        if self._ending is None:
            self._ending = start_detached(self._end())
            self._ending.add_done_callback(lambda _: self._leave_isolation())
        try:
            await asyncio.wait({self._ending})
        except asyncio.CancelledError as error:
            if error.args == (CUT_OFF,):  # the client is closing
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
        except (RecipeError, RuntimeError) as failure:  # a RuntimeError means that the client is already closed
            error = failure
        if self._subscriber is not None:
            self._subscriber.close()
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(error or self.partition.lost_error())
        if error is not None:
            logger.info("%s: %s", self._key, error, extra=self.fields)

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
            if await had_handled(self._client, settings.keys, found):
                continue
            settings.on_gap(found)
            if not found.trimmed:
                raise SessionLostError(f"{self._key}: the store was reset; the shard will be reloaded")
            try:
                await shielded(fold_expired(self._client, settings.keys))  # before the record moves past the gap
            except ClientError as error:
                logger.warning(
                    "topic %s: could not count lost messages: %s", settings.keys.name, error, extra=self.fields
                )

    async def _read_revived(self) -> None:
        """Watch for revived dead letters and deliver them."""
        letters = self._settings.letters
        first, end = letters.revived_in(self._settings.keys.span(self.partition.number, self._settings.shards))
        retry = Retry(logger, self._key, extra=self.fields)
        while True:
            try:
                page = await self._client.range(first, range_end=end, limit=REVIVED_MAX)
                if page.revision < self._ended_at:
                    continue  # the page may contain messages that were settled meanwhile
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
                # The role may lack access to these keys; the group works without them.
                logger.warning(
                    "%s: retried dead letters cannot be delivered to this member: %s",
                    self._key,
                    error,
                    extra=self.fields,
                )
                self._backlog.revive((), are_all=True)
                return

    # committing

    async def _take_over(self) -> bool:
        """Load the group's progress and record this member as the owner. Return False if revoked first."""
        retry = Retry(logger, self._key, stop=self.partition.revoked, extra=self.fields)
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
        self._loaded = False  # nothing was processed, so there is nothing to commit
        return False

    async def _load(self) -> None:
        item = await self._client.get(self._key)
        progress = ShardProgress(await self._settings.begin()) if item is None else ShardProgress.decode(item.value)
        self._stored_at = 0 if item is None else item.mod_revision
        self._offset = progress.offset
        self._backlog = Backlog(progress, tries_max=self._settings.tries)
        self._loaded = True

    async def _write(self) -> None:
        """Commit the record whenever it changes."""
        retry = Retry(logger, f"{self._key}: offsets could not be committed", level=logging.WARNING, extra=self.fields)
        while True:
            await self._until_changed()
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

    async def _until_changed(self) -> None:
        """Wait for something to commit, which includes a postponed letter that is due for another attempt."""
        backlog = self._backlog
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._resume_at if backlog.postponed else None):
                await self._changed.wait()
        if asyncio.get_running_loop().time() >= self._resume_at:
            backlog.resume(1)

    async def _store(self, *, owner: bool) -> None:
        """Commit the record and wake the waiters.

        Raises:
            SessionLostError: the claim was lost.
            ClientError: the server rejected the commit.
        """
        self._changed.clear()
        self._urgent.clear()
        self._add_ends()
        waiters: list[asyncio.Future[None]] = []
        if not self._backlog.has_more:  # otherwise some waiters depend on the next txn
            waiters = self._waiters
            self._waiters = []
        if self._subscriber is not None:
            self._backlog.read_through(self._subscriber.position)
        try:
            floor, settled = await self._commit_as_space_allows(self.partition.fencing_token if owner else 0)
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
        for dead in self._pending:
            message = dead.message
            logger.error(
                "%s/%s is dead-lettered after %d attempts: %s",
                message.topic,
                message.id,
                dead.tries,
                dead.reason,
                extra={**self.fields, "message_id": message.id, "attempt": dead.tries},
            )
        self._backlog.resume(2 * len(self._pending))  # there is room again
        self._letters.clear()
        self._pending.clear()
        self._ended.clear()
        self._backlog.stored()
        self._leave_isolation()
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

    async def _commit_as_space_allows(self, owner: int) -> tuple[int, int]:
        """Write as much as the store accepts. Return the topic's floor, and how many of ``settled`` are committed."""
        is_shortened = False
        has_counts = True
        while True:
            progress = self._backlog.progress(owner)
            settled = len(self._backlog.settled)
            try:
                return await self._replace((progress if has_counts else replace(progress, tries={})).encode()), settled
            except ClientError as error:
                if not is_store_full(error):
                    raise
                if progress.failure is not None or any(dead.traceback for dead in self._pending):
                    self._backlog.forget_failure()
                    self._pending[:] = [replace(dead, traceback="") for dead in self._pending]
                    self._shorten_letters(REASON_CHARACTERS_MAX)
                elif not is_shortened and any(len(dead.reason) > SHORT_ERROR_CHARS for dead in self._pending):
                    is_shortened = True
                    self._shorten_letters(SHORT_ERROR_CHARS)
                elif self._pending:
                    self._postpone_letters()
                elif has_counts and progress.tries:
                    has_counts = False
                else:
                    raise

    def _shorten_letters(self, reason_chars: int) -> None:
        shortened = [replace(dead, reason=dead.reason[:reason_chars]) for dead in self._pending]
        self._letters = [put for dead in shortened for put in self._settings.letters.letter(dead)]

    def _postpone_letters(self) -> None:
        if not self._resume_at:
            logger.warning(
                "%s: the store is full; dead letters are postponed until there is room", self._key, extra=self.fields
            )
        self._resume_at = asyncio.get_running_loop().time() + POSTPONED_SECONDS
        for dead in self._pending:
            self._backlog.postpone(dead)
            if dead.message in self._ended:  # a revived message keeps its key
                self._ended.remove(dead.message)
        self._letters.clear()
        self._pending.clear()

    async def _replace(self, record: bytes) -> int:
        """Write the record and return the topic's floor at that revision."""
        keys = self._settings.keys
        retry = Retry(logger, self._key, on=is_outage, extra=self.fields)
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
                if self._stored_at or self._letters:
                    result = await letters.write(self._letters, commit)
                else:
                    result = await create_key(self._client, self._key, len(record), commit)
            except ClientError as error:
                if self._letters and is_too_large(error):
                    for dead in self._pending:
                        await letters.write_singly(dead, self.partition.guard())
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
            self._stored_at = found.mod_revision  # written by this member's earlier attempt, whose response was lost
            if found.value == record:
                return floor

    def _add_ends(self) -> None:
        """Select the extra writes for this commit: deletions of revived messages, and new dead letters."""
        if self._pending or self._ended:
            return  # retry the writes of a failed commit first
        backlog = self._backlog
        size = 0
        while backlog.ended and len(self._ended) < EXTRA_WRITES_MAX // 2:
            self._ended.append(backlog.ended.popleft())
        while backlog.dead and len(self._letters) + len(self._ended) < EXTRA_WRITES_MAX:
            dead = backlog.dead[0]
            message = dead.message
            letter = self._settings.letters.letter(dead)
            size += sum(len(put.key) + len(to_value(put.value)) for put in letter)
            if self._letters and size > LETTER_BYTES_MAX:
                return
            self._letters += letter
            self._pending.append(backlog.dead.popleft())
            backlog.dead_lettered(message)
            if backlog.ended and backlog.ended[-1] is message:  # a revived message that is dead-lettered again
                self._ended.append(backlog.ended.pop())
