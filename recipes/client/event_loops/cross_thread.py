"""Runs a coroutine on another thread's event loop.

``asyncio.run_coroutine_threadsafe`` is unsuitable, because both threads take the lock of its future. An interrupt can
leave that lock held, which blocks the loop. Under gevent, a release from another OS thread may never wake the waiter.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import queue
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Generic, TypeVar

from recipes.client.event_loops.concurrency import new_wakeups

T = TypeVar("T")


class _RemoteTask(Generic[T]):
    """A task on another loop. Only that loop calls ``start`` and ``cancel``."""

    def __init__(self, work: Coroutine[Any, Any, T], on_end: Callable[[], object]) -> None:
        self._work = work
        self._on_end = on_end
        self._task: asyncio.Task[T] | None = None
        self._results: list[T] = []
        self._errors: list[BaseException] = []

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._work)
        self._task.add_done_callback(self._end)

    def _end(self, task: asyncio.Task[T]) -> None:
        self._task = None  # freed on this thread: its finalizers would swallow an interrupt of the caller
        if task.cancelled():
            self._errors.append(asyncio.CancelledError())
        elif (error := task.exception()) is not None:
            self._errors.append(error)
        else:
            self._results.append(task.result())
        self._on_end()

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def result(self) -> T:
        if self._errors:
            raise self._errors.pop()
        return self._results[0]


def run_blocking(work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop, timeout: float | None = None) -> T:
    """Block until ``work`` has ended on ``loop``, and return its result. It keeps running if the wait ends first.

    Raises:
        TimeoutError: The timeout expired.
        concurrent.futures.CancelledError: The loop cancelled it.
    """
    ended = new_wakeups()
    task = _RemoteTask(work, partial(ended.put, None))
    loop.call_soon_threadsafe(task.start)
    try:
        ended.get(timeout=timeout)
    except queue.Empty:
        raise TimeoutError from None
    try:
        return task.result()
    except asyncio.CancelledError:
        raise concurrent.futures.CancelledError from None


async def run_on_loop(work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
    """Await ``work`` on another thread's ``loop``. A cancellation is passed on, without waiting for its effect."""
    ended = asyncio.Event()
    task = _RemoteTask(work, partial(post_unless_closed, asyncio.get_running_loop(), ended.set))
    loop.call_soon_threadsafe(task.start)
    try:
        await ended.wait()
    except asyncio.CancelledError:
        post_unless_closed(loop, task.cancel)
        raise
    return task.result()


def post_unless_closed(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Call a function on a loop, from any thread. A closed loop has nothing left to notify."""
    try:
        loop.call_soon_threadsafe(function)
    except RuntimeError:
        if not loop.is_closed():
            raise
