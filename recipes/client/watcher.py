"""A watch as an async iterator, backed by a bounded queue.

When a slow reader's queue fills up, the server-side watch is cancelled, and it resumes without a gap once the queue
drains. This bounds memory and keeps one reader from slowing down the others. The total across a client's watchers is
bounded too: above that limit, each watcher gets more events only after it has read all its buffered ones.

A stream's receive window starts at 1 MiB, and grows to at most 16 MiB for large responses.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from datetime import timedelta
from typing import Self

from kvserver.errors import Code
from kvserver.proto import kv_pb2
from recipes._runtime.arguments import TimeLimit
from recipes._runtime.lifecycle import Condition, Reader, optionally_awaited
from recipes.client.transport.watch import Subscription, WatchHub, WatchSink, WatchSpec
from recipes.client.types import WatchEvent
from recipes.errors import ClientError, ForkedError, RecipeError

QUEUE_EVENTS_MAX = 4096
"""High-water mark: buffered events at which the server-side watch is paused."""

QUEUE_EVENTS_LOW = 512
"""Low-water mark: buffered events at which the watch is resumed."""

QUEUE_BYTES_MAX = 64 * 1024 * 1024
QUEUE_BYTES_LOW = QUEUE_BYTES_MAX // 8
"""The high-water and low-water marks in buffered bytes."""

UNREAD_BYTES_MAX = 256 * 1024 * 1024
"""Bytes buffered across a client's watchers above which each receives one response at a time."""

EVENT_BYTES = 2048
"""The memory overhead of one event."""


class _Queue(WatchSink):
    """The sink behind a :class:`Watcher`; a separate object so that a dropped watcher can be garbage-collected."""

    __slots__ = (
        "_bytes",
        "_hub",
        "_subscription",
        "condition",
        "error",
        "events",
        "interrupted",
        "loop",
        "started_at",
        "stopped",
    )

    def __init__(self, hub: WatchHub) -> None:
        self._hub = hub
        self._bytes = 0
        self.events: deque[kv_pb2.Event] = deque()
        self.error: RecipeError | None = None
        self.started_at: int | None = None
        self.interrupted = False
        self.stopped = False
        self.loop: asyncio.AbstractEventLoop | None = asyncio.get_running_loop()
        self._subscription: Subscription | None = None
        self.condition = Condition(
            "two readers share one watcher, and each would miss events: give each its own client.watch(...)"
        )

    def begin(self, spec: WatchSpec, start_revision: int) -> None:
        self._subscription = self._hub.add(spec, self, start_revision)

    def on_started(self, revision: int) -> None:
        self.started_at = revision
        self.interrupted = False
        self.condition.notify_all()

    def on_events(self, events: Sequence[kv_pb2.Event]) -> None:
        self.events.extend(events)
        self._count(sum(map(_memory_of, events)))
        full = len(self.events) >= QUEUE_EVENTS_MAX or self._bytes >= QUEUE_BYTES_MAX
        if (full or self._hub.unread_bytes >= UNREAD_BYTES_MAX) and self._subscription is not None:
            self._subscription.pause()
        self.condition.notify_all()

    def _count(self, change: int) -> None:
        self._bytes += change
        self._hub.unread_bytes += change

    def on_interrupted(self) -> None:
        self.interrupted = True

    def on_resumed(self) -> None:
        self.interrupted = False

    def on_failed(self, error: ClientError) -> None:
        self.error = error
        self.condition.notify_all()

    def on_forked(self) -> None:
        self.error = ForkedError("the watch was opened before the fork: open a new one in this process")
        self.started_at = None
        self.events.clear()
        self._bytes = 0
        self.loop = None

    def pop(self) -> kv_pb2.Event:
        event = self.events.popleft()
        self._count(-_memory_of(event))
        subscription = self._subscription
        if subscription is not None and subscription.paused:
            low = len(self.events) <= QUEUE_EVENTS_LOW and self._bytes <= QUEUE_BYTES_LOW
            if not self.events or (low and self._hub.unread_bytes < UNREAD_BYTES_MAX):
                subscription.resume()
        return event

    def stop(self) -> None:
        if not self.stopped:
            self.stopped = True
            self.events.clear()
            self._count(-self._bytes)
            if self._subscription is not None:
                self._subscription.close()
            self.condition.notify_all()


def _memory_of(event: kv_pb2.Event) -> int:
    return EVENT_BYTES + event.ByteSize()


class Watcher(Reader):
    """An async iterator over the events of a key or range, returned by ``Client.watch``.

    The watch starts on creation and survives outages; it ends only on :meth:`close` or an error. To stop it, call
    :meth:`close`, use ``async with``, or drop the reference.

    ::

        async with kv.watch("app/", prefix=True) as events:
            async for event in events:
                print(event.key, event.value)
    """

    def __init__(self, hub: WatchHub, spec: WatchSpec, start_revision: int, cut: int) -> None:
        self._hub = hub
        self._queue = _Queue(hub)
        self._cut = cut
        self._queue.begin(spec, start_revision)

    async def started(self) -> int:
        """Wait until the watch is established, and return the revision after which every event will be delivered.

        Raises:
            CompactedError: the start revision has been compacted.
            ClientError: the server rejected the watch, or the watcher was closed.
            ForkedError: the watch was opened before this process was forked.
        """
        queue = self._queue
        while queue.started_at is None:
            if queue.error is not None:
                raise queue.error
            if queue.stopped:
                raise ClientError(Code.CANCELLED, "the watch was closed before it had started")
            await queue.condition.wait()
        return queue.started_at

    @property
    def interrupted(self) -> bool:
        """Whether the connection is currently down. Events resume when it is restored."""
        return self._queue.interrupted

    async def next(self, timeout: float | timedelta | None = None) -> WatchEvent:
        """Return the next event.

        Args:
            timeout: Seconds to wait, or None to wait forever.

        Raises:
            TimeoutError: no event arrived in time; the watch stays open.
            CompactedError: undelivered events were compacted; read the current state and watch from there.
            ForkedError: the watch was opened before this process was forked.
            StopAsyncIteration: the watcher was closed.
        """
        if timeout is None or self._queue.events:
            return await self.__anext__()
        async with TimeLimit(timeout, lambda time: f"no event in {time}{self._hub.outage_note}"):
            return await self.__anext__()

    async def __anext__(self) -> WatchEvent:
        queue = self._queue
        while not queue.events:
            if queue.error is not None and not queue.stopped:
                raise queue.error
            if queue.stopped:
                raise StopAsyncIteration
            await queue.condition.wait()
        return WatchEvent(queue.pop(), self._cut)

    def rest(self, revision: int) -> list[WatchEvent]:
        """Return the unread events of a revision without waiting. All events of a revision arrive together."""
        queue = self._queue
        found = []
        while queue.events and queue.events[0].kv.mod_revision == revision:
            found.append(WatchEvent(queue.pop(), self._cut))
        return found

    @optionally_awaited
    def close(self) -> None:
        """Close the watch; a waiting reader stops iterating. Idempotent."""
        self._queue.stop()

    async def __aenter__(self) -> Self:
        try:
            await self.started()
        except BaseException:
            # Stop the watch here, because `__aexit__` is not called, and the traceback keeps the watcher from being
            # garbage-collected.
            self._queue.stop()
            raise
        return self

    def __del__(self) -> None:
        # The garbage collector may call this on any thread, but the watch may be stopped only on its own event loop.
        queue = getattr(self, "_queue", None)
        if queue is not None and not queue.stopped and queue.loop is not None:
            try:
                queue.loop.call_soon_threadsafe(queue.stop)
            except RuntimeError:
                # The loop is closed, so the watch has already ended.
                pass
