"""A work queue: priorities, delays, claims that end with their consumer, counted tries, dead letters.

This module is the side of those who put items and oversee them; consumers are in :mod:`recipes.jobs.queue.consumer`.
The keys, and the order in which items are handed out, are those of :mod:`recipes.jobs.queue.store`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta

from recipes._base.arguments import duration, in_seconds, plain_name, whole_number
from recipes._base.callables import Handler
from recipes._base.serialization import Storable, to_value
from recipes._core.deletion import delete_unless_in_use
from recipes._core.handler_runner import Stoppable
from recipes._core.redelivery import is_too_large
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes
from recipes.client.txn import CreateRevision, Delete, Get, Operation, Put, Txn
from recipes.client.types import DeleteResult
from recipes.errors import ClientError, CompactedError, NotHeldError
from recipes.jobs.queue.capacity import BATCH_ITEMS_MAX, Capacity
from recipes.jobs.queue.consumer import Consumer
from recipes.jobs.queue.job import DELAY_SECONDS_MAX, Job, QueueItem
from recipes.jobs.queue.keys import COUNTED_SEGMENTS, DEAD
from recipes.jobs.queue.producer import Enqueue
from recipes.jobs.queue.scan import Head
from recipes.jobs.queue.search import Search
from recipes.jobs.queue.store import QueueStore, Tries
from recipes.jobs.queue.worker_loop import Slots

__all__ = ["Queue", "QueueItem", "QueueStats"]

PRIORITY_MAX = 999
"""The last priority: three digits in the key."""

RETRY_DELAY_SECONDS = 5.0
"""How long an item waits after its first failure, unless told otherwise."""

ID_BYTES_MAX = 4096
"""The longest id: a claim repeats it eight times, and must fit into a request."""

DEAD_ITEMS_MAX = 100
"""Dead letters read at once."""


@dataclass(frozen=True, slots=True)
class QueueStats:
    """How many items are where, as of one revision.

    Attributes:
        ready: Put without a delay and not finished.
        delayed: Put or given back with a delay and not finished, whether due or not.
        claimed: Being worked on; each of them also counts in ``ready`` or ``delayed``.
        dead: Given up.
        waiting: Consumers that wait for an item.
    """

    ready: int
    delayed: int
    claimed: int
    dead: int
    waiting: int


class Queue:
    """A queue of items that are each handled at least once, and by one consumer at a time.

    Args:
        client: The client; queues are below its namespace.
        name: The queue's name, without slashes.
        max_tries: How often an item is handed out before it becomes a dead letter.
        retry_delay: Seconds before an item is tried again after its first failure; four times as long after each
            further one, an hour at most. 0 to try again at once.
        keep: Seconds that dead letters are kept, at least; for ever when None.
        max_items: The most unfinished items (waiting, delayed or claimed) that a put may leave; no limit by default.
            Give it to every producer: the bound is not stored.

    ::

        queue = Queue(kv, "mail")
        await queue.put("to ada", priority=10)
        await queue.put("a reminder", delay=3600)

        async def send(job: Job) -> None:       # done when it returns, tried again after an exception
            await smtp.send(job.text)

        await queue.run(send, concurrency=10)   # in another process, for as long as it lives
    """

    def __init__(
        self,
        client: Client,
        name: str,
        *,
        max_tries: int = 5,
        retry_delay: float | timedelta = RETRY_DELAY_SECONDS,
        keep: float | timedelta | None = None,
        max_items: int | None = None,
    ) -> None:
        self.name = plain_name("queue", name)
        self.max_tries = whole_number("max_tries", max_tries)
        retry_delay = duration("retry_delay", retry_delay, zero=True, most=DELAY_SECONDS_MAX)
        self._client = client
        self._keep = keep
        self._runs = Stoppable()
        self._store = QueueStore(client, name, max_tries=max_tries, retry_delay=retry_delay, keep=in_seconds(keep))
        self._head = Head(self._store)
        self._capacity = None if max_items is None else Capacity(self._store, whole_number("max_items", max_items))

    # putting

    async def put(
        self,
        value: Storable,
        *,
        priority: int = 100,
        delay: float | timedelta = 0,
        id: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> str:
        """Put one item; return its id.

        A put whose response is lost is retried, and stores the item once even if it has been handled meanwhile.

        Args:
            value: What consumers get; a pydantic model, a dataclass, a dict or a list as JSON.
            priority: 0 to 999; smaller ones go first.
            delay: Seconds before it may be handed out.
            id: The id of an ``OutcomeUnknownError``, to repeat that call: the item is put only if it was not put then,
                whether it is still in the queue or finished. Or a name of your own, without slashes: the item is put
                unless one with this id is in the queue or among its dead letters.
            timeout: Seconds to try; the client's default when None.

        Raises:
            QueueFullError: the queue has reached ``max_items``.
            OutcomeUnknownError: the item may or may not have been put. Its ``id`` repeats the call safely.
        """
        (item_id,) = await self.put_many([value], priority=priority, delay=delay, id=id, timeout=timeout)
        return item_id

    async def put_many(
        self,
        values: Sequence[Storable],
        *,
        priority: int = 100,
        delay: float | timedelta = 0,
        id: str | None = None,
        timeout: float | timedelta | None = None,
    ) -> list[str]:
        """Put items together, all or none; they keep their order. Return their ids.

        Args:
            values: The items, 100 at most.
            priority: As for :meth:`put`; likewise the others. One ``id`` is for all of them.
        """
        return await self._put(values, priority, delay, id, timeout)

    async def _put(
        self,
        values: Sequence[Storable],
        priority: int,
        delay: float | timedelta,
        id: str | None,
        timeout: float | timedelta | None,
        result_key: Callable[[str], str] | None = None,
    ) -> list[str]:
        """Put items, unless they were put before or have a result."""
        whole_number("priority", priority, least=0, most=PRIORITY_MAX)
        delay = duration("delay", delay, zero=True, most=DELAY_SECONDS_MAX)
        if isinstance(values, str | bytes | dict) or not 0 < len(values) <= BATCH_ITEMS_MAX:
            raise ValueError(f"give a list of 1 to {BATCH_ITEMS_MAX} items to put together")
        if self._capacity is not None and len(values) > self._capacity.max_items:
            raise ValueError(f"{len(values)} items never fit into max_items={self._capacity.max_items}: put fewer")
        if id is not None and len(to_bytes(plain_name("item", id))) > ID_BYTES_MAX:
            raise ValueError(f"id={id[:40]!r}...: give at most {ID_BYTES_MAX} bytes")
        seconds = self._client._core.config.timeout_seconds if timeout is None else in_seconds(timeout)
        return await Enqueue(self._store, self._capacity, id, seconds, result_key).run(
            list(map(to_value, values)), priority, delay
        )

    async def cancel(self, item_id: str, *, timeout: float | timedelta | None = None) -> bool:
        """Take back an item that waits, with or without a delay; return whether there was such an item.

        An item that a consumer has is left alone, and so is a dead letter. To find that an item is not there (any
        more), the keys of those that wait are read.

        Args:
            item_id: What :meth:`put` returned.
            timeout: Deadline of each request in seconds.

        Raises:
            OutcomeUnknownError: the answer was lost; the item may or may not have been taken back.
        """
        store = self._store
        while True:
            search = Search(store, plain_name("item", item_id), timeout=in_seconds(timeout))
            await search.begin()
            try:
                place = None if search.claimed else await search.place()
            except CompactedError:
                continue
            if place is None:
                return False
            removal = [Delete(place.key), Delete(store.tries_key(item_id))]
            if await self._client.txn(when=store.is_free(place), then=removal, timeout=timeout):
                return True

    # taking

    def consumer(self, *, ttl: int | timedelta = 10, owner: str | None = None) -> Consumer:
        """Return a consumer: ``async with`` it, then iterate over its jobs.

        Args:
            ttl: Seconds after which others get its jobs when this process dies.
            owner: Who it is, for people who look at keys; host and process id by default.
        """
        return Consumer(self, self._client, ttl=ttl, owner=owner)

    async def run(
        self,
        handler: Callable[[Job], Awaitable[None] | None],
        *,
        concurrency: int = 1,
        retry_delay: float | timedelta | None = None,
        ttl: int | timedelta = 10,
        owner: str | None = None,
        drain: float | timedelta = 30.0,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Run ``handler(job)`` as a task for each item, until :meth:`stop`, a cancellation or Ctrl-C.

        An item whose handler raises is logged with its traceback and tried again later; the others go on. Servers that
        are away are waited for, from the start on. At its end it takes no more items, and waits for the handlers under
        way.

        Args:
            handler: Handles one item, which is acknowledged when it returns.
            concurrency: How many items are handled at a time.
            retry_delay: As for the queue, which says it when None.
            ttl: Seconds after which others get the items under way when this process dies.
            owner: Who it is, for people who look at keys; host and process id by default.
            drain: Seconds that handlers are given to end by themselves when it is stopped.
            timeout: Seconds that a handler may take. After that the try has failed and the handler is cancelled; one
                on a thread is left behind, and can no longer settle its job. No limit when None.

        Raises:
            ClientError: the servers refused for good, for lack of permission say.

        ::

            async def send(job: Job) -> None:
                await smtp.send(job.text)

            await queue.run(send, concurrency=10)
        """
        checked = Handler(handler, timeout)
        whole_number("concurrency", concurrency)
        drain_seconds = duration("drain", drain, zero=True)
        queue = self
        if retry_delay is not None:
            queue = Queue(self._client, self.name, max_tries=self.max_tries, retry_delay=retry_delay, keep=self._keep)
        jobs = queue.consumer(ttl=ttl, owner=owner)
        try:
            await self._runs.run(Slots([jobs], checked, concurrency).run(drain_seconds))
        finally:
            await jobs.close()

    def stop(self) -> None:
        """End every :meth:`run` of this object: it takes no more items, waits for those under way, and returns.

        May be called by a signal's handler. If nothing runs, the next :meth:`run` returns at once.
        """
        self._runs.stop()

    async def pop(self, *, timeout: float | timedelta | None = None) -> QueueItem | None:
        """Take the next item out of the queue for good, None when there is none: for what may be handled at most once.

        Raises:
            OutcomeUnknownError: the answer was lost, and perhaps an item with it.
        """
        while free := (await self._head.look(timeout=in_seconds(timeout))).free:
            place = free[0]
            tries_key = self._store.tries_key(place.id)
            result = await self._client.txn(
                when=self._store.is_free(place),
                then=[Delete(place.key, previous=True), Get(tries_key), Delete(tries_key)],
                timeout=timeout,
            )
            if result.succeeded:
                deleted = result.responses[0]
                assert isinstance(deleted, DeleteResult)
                tries = Tries.decode(result.range(1).first)
                return QueueItem(place.id, deleted.previous[0].value, place.priority, tries.count, tries.error)
        return None

    # overseeing

    async def stats(self, *, timeout: float | timedelta | None = None) -> QueueStats:
        """Return how many items are where."""
        result = await self._client.txn(
            then=[Get(self._store.base + part, prefix=True, count_only=True) for part in COUNTED_SEGMENTS],
            timeout=timeout,
        )
        return QueueStats(*(result.range(place).count for place in range(len(COUNTED_SEGMENTS))))

    async def dead_letters(self, *, timeout: float | timedelta | None = None) -> list[QueueItem]:
        """Return the items that were given up, by priority, 100 at most, each with its last error."""
        dead = await self._client.range(self._store.base + DEAD, prefix=True, limit=DEAD_ITEMS_MAX, timeout=timeout)
        if not dead:
            return []
        items = []
        for item in dead:
            priority, item_id = item.key.split("/")[-2:]
            items.append(QueueItem(item_id, item.value, int(priority)))
        records = await self._client.txn(then=[Get(self._store.tries_key(item.id)) for item in items], timeout=timeout)
        counted = [Tries.decode(records.range(place).first) for place in range(len(items))]
        return [replace(item, tries=tries.count, error=tries.error) for item, tries in zip(items, counted, strict=True)]

    async def revive(self, item: QueueItem, *, timeout: float | timedelta | None = None) -> None:
        """Put a dead letter back into the queue, at the end of its priority, with its tries forgotten.

        Raises:
            NotHeldError: it is no dead letter (any more).
        """
        revision = (await self._client.range(self._store.base, timeout=timeout)).revision
        removal = Delete(self._store.dead_key(item.priority, item.id))
        move: list[Operation] = [removal, Put(self._store.ready_key(item.priority, revision, item.id), item.value)]
        record = Put(self._store.tries_key(item.id), Tries().encode())  # keeps the id taken
        try:
            await self._if_dead(item, [*move, record], timeout)
        except ClientError as error:
            if not is_too_large(error):
                raise
            await self._if_dead(item, [record], timeout)
            await self._if_dead(item, move, timeout)

    async def retry(self, *ids: str, timeout: float | timedelta | None = None) -> int:
        """Put dead letters back into the queue, as :meth:`revive` does: those with these ids, or all without any.

        Args:
            ids: The items' ids.
            timeout: Deadline of each request in seconds.

        Returns:
            How many were put back.
        """
        count = 0
        async for letter in self._client.scan(self._store.base + DEAD, timeout=timeout):
            priority, item_id = letter.key.split("/")[-2:]
            if ids and item_id not in ids:
                continue
            try:
                await self.revive(QueueItem(item_id, letter.value, int(priority)), timeout=timeout)
            except NotHeldError:
                continue  # somebody else was faster
            count += 1
        return count

    async def discard(self, item: QueueItem, *, timeout: float | timedelta | None = None) -> None:
        """Delete a dead letter.

        Raises:
            NotHeldError: it is no dead letter (any more).
        """
        keys = self._store.dead_key(item.priority, item.id), self._store.tries_key(item.id)
        await self._if_dead(item, [Delete(key) for key in keys], timeout)

    async def _if_dead(self, item: QueueItem, then: Sequence[Operation], timeout: float | timedelta | None) -> None:
        key = self._store.dead_key(item.priority, item.id)
        if not await self._client.txn(when=[CreateRevision(key) > 0], then=then, timeout=timeout):
            raise NotHeldError(f"item {item.id} is no dead letter of queue {self.name!r} (any more)")

    async def hand_over(self, other: Queue, *, timeout: float | timedelta | None = None) -> int:
        """Move the items that are due and free to the end of another queue; return how many. Their tries are forgotten.

        Each item is moved in one txn, so it is always in one of the two.
        """
        moved = 0
        while free := (await self._head.look(timeout=in_seconds(timeout))).free:
            for place in free:
                found = await self._client.range(place.key, timeout=timeout)
                if found.first is None:
                    continue
                target = other._store.ready_key(place.priority, found.revision, place.id)
                record = other._store.tries_key(place.id)
                keep_id = Txn([CreateRevision(record) == 0], [Put(record, Tries().encode())])
                result = await self._client.txn(
                    when=self._store.is_free(place),
                    then=[
                        Delete(place.key),
                        Delete(self._store.tries_key(place.id)),
                        Put(target, found.first.value),
                        keep_id,
                    ],
                    timeout=timeout,
                )
                moved += result.succeeded
        return moved

    async def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the queue with all items, claims and dead letters, atomically; return the number of keys removed.

        Args:
            force: Delete it even if consumers hold or wait for items. They keep running, but lose their current jobs.
            timeout: Deadline in seconds; defaults to the client's.

        Raises:
            InUseError: consumers are running; nothing was deleted.
        """
        everything = [Delete(self._store.base, prefix=True)]
        return await delete_unless_in_use(
            self._client, f"queue {self.name!r}", everything, in_use=self._store.in_use, force=force, timeout=timeout
        )

    def __repr__(self) -> str:
        return f"Queue({self.name!r})"
