"""The blocking proxies of :mod:`recipes.queue`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import queue as source
from recipes._base.models import to_value
from recipes.queue import RETRY_DELAY_SECONDS
from recipes.sync.bridge import BlockingProxy, call, inner_client, run, working
from recipes.sync.serializing import serialized_values

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import timedelta

    from recipes._base.models import Storable
    from recipes.queue import QueueStats
    from recipes.queue.job import QueueItem
    from recipes.sync.client import Client
    from recipes.sync.consumer import Consumer
    from recipes.sync.job import Job


class Queue(BlockingProxy):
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
        queue.put("to ada", priority=10)
        queue.put("a reminder", delay=3600)

        def send(job: Job) -> None:       # done when it returns, tried again after an exception
            smtp.send(job.text)

        queue.run(send, concurrency=10)   # in another process, for as long as it lives
    """

    _inner: source.Queue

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
        self._inner = call(
            source.Queue,
            inner_client(client),
            name,
            max_tries=max_tries,
            retry_delay=retry_delay,
            keep=keep,
            max_items=max_items,
        )

    @property
    def name(self) -> str:
        """The queue's name, without slashes."""
        return self._inner.name

    @property
    def max_tries(self) -> int:
        """How often an item is handed out before it becomes a dead letter."""
        return self._inner.max_tries

    def put(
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
        return run(self._inner.put(to_value(value), priority=priority, delay=delay, id=id, timeout=timeout))

    def put_many(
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
        return run(
            self._inner.put_many(serialized_values(values), priority=priority, delay=delay, id=id, timeout=timeout)
        )

    def cancel(self, item_id: str, *, timeout: float | timedelta | None = None) -> bool:
        """Take back an item that waits, with or without a delay; return whether there was such an item.

        An item that a consumer has is left alone, and so is a dead letter. To find that an item is not there (any
        more), the keys of those that wait are read.

        Args:
            item_id: What :meth:`put` returned.
            timeout: Deadline of each request in seconds.

        Raises:
            OutcomeUnknownError: the answer was lost; the item may or may not have been taken back.
        """
        return run(self._inner.cancel(item_id, timeout=timeout))

    def consumer(self, *, ttl: int | timedelta = 10, owner: str | None = None) -> Consumer:
        """Return a consumer: ``with`` it, then iterate over its jobs.

        Args:
            ttl: Seconds after which others get its jobs when this process dies.
            owner: Who it is, for people who look at keys; host and process id by default.
        """
        return cast("Consumer", self._wrap(call(self._inner.consumer, ttl=ttl, owner=owner)))

    def run(
        self,
        handler: Callable[[Job], None],
        *,
        concurrency: int = 1,
        retry_delay: float | timedelta | None = None,
        ttl: int | timedelta = 10,
        owner: str | None = None,
        drain: float | timedelta = 30.0,
        timeout: float | timedelta | None = None,
    ) -> None:
        """Run ``handler(job)`` as a thread for each item, until :meth:`stop`, a cancellation or Ctrl-C.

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

            def send(job: Job) -> None:
                smtp.send(job.text)

            queue.run(send, concurrency=10)
        """
        run(
            self._inner.run(
                working(handler),
                concurrency=concurrency,
                retry_delay=retry_delay,
                ttl=ttl,
                owner=owner,
                drain=drain,
                timeout=timeout,
            )
        )

    def stop(self) -> None:
        """End every :meth:`run` of this object: it takes no more items, waits for those under way, and returns.

        May be called by a signal's handler. If nothing runs, the next :meth:`run` returns at once.
        """
        call(self._inner.stop)

    def pop(self, *, timeout: float | timedelta | None = None) -> QueueItem | None:
        """Take the next item out of the queue for good, None when there is none: for what may be handled at most once.

        Raises:
            OutcomeUnknownError: the answer was lost, and perhaps an item with it.
        """
        return run(self._inner.pop(timeout=timeout))

    def stats(self, *, timeout: float | timedelta | None = None) -> QueueStats:
        """Return how many items are where."""
        return run(self._inner.stats(timeout=timeout))

    def dead_letters(self, *, timeout: float | timedelta | None = None) -> list[QueueItem]:
        """Return the items that were given up, by priority, 100 at most, each with its last error."""
        return run(self._inner.dead_letters(timeout=timeout))

    def revive(self, item: QueueItem, *, timeout: float | timedelta | None = None) -> None:
        """Put a dead letter back into the queue, at the end of its priority, with its tries forgotten.

        Raises:
            NotHeldError: it is no dead letter (any more).
        """
        run(self._inner.revive(item, timeout=timeout))

    def retry(self, *ids: str, timeout: float | timedelta | None = None) -> int:
        """Put dead letters back into the queue, as :meth:`revive` does: those with these ids, or all without any.

        Args:
            ids: The items' ids.
            timeout: Deadline of each request in seconds.

        Returns:
            How many were put back.
        """
        return run(self._inner.retry(*ids, timeout=timeout))

    def discard(self, item: QueueItem, *, timeout: float | timedelta | None = None) -> None:
        """Delete a dead letter.

        Raises:
            NotHeldError: it is no dead letter (any more).
        """
        run(self._inner.discard(item, timeout=timeout))

    def hand_over(self, other: Queue, *, timeout: float | timedelta | None = None) -> int:
        """Move the items that are due and free to the end of another queue; return how many. Their tries are forgotten.

        Each item is moved in one txn, so it is always in one of the two.
        """
        return run(self._inner.hand_over(other._inner, timeout=timeout))

    def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Delete the queue with all items, claims and dead letters, atomically; return the number of keys removed.

        Args:
            force: Delete it even if consumers hold or wait for items. They keep running, but lose their current jobs.
            timeout: Deadline in seconds; defaults to the client's.

        Raises:
            InUseError: consumers are running; nothing was deleted.
        """
        return run(self._inner.delete(force=force, timeout=timeout))
