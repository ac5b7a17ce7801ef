"""Runs a coroutine on another thread's event loop. Every thread that waits for a loop does so in this module.

``asyncio.run_coroutine_threadsafe`` is unsuitable, because both threads take the lock of its future. An interrupt can
leave that lock held, which blocks the loop. Under gevent, a release from another OS thread may never wake the waiter.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from types import coroutine
from typing import Any, Generic, TypeVar, cast

from kvserver.system.clock import continuous_time as now
from recipes._runtime.busy_handlers import is_in_log_handler
from recipes._runtime.event_loops.concurrency import new_latch

T = TypeVar("T")

LOOP_POLL_SECONDS = 1.0
"""How often a blocked thread checks that the loop is still running."""

IN_LOG_HANDLER = (
    "this call would deadlock: a logging handler cannot call the recipes for a record from their event loop; "
    "put the handler behind a QueueHandler, or make it skip the library's records"
)


@coroutine
def _resumed(work: Any) -> Generator[Any, Any, Any]:
    """Await a coroutine that has begun on the calling thread. A plain ``await`` refuses such a coroutine."""
    return (yield from work)


class RemoteCall(Generic[T]):
    """A call on another thread's loop. Only that loop calls ``start``, ``execute`` and ``cancel``.

    Args:
        on_end: Called on that loop once the outcome is known.

    Attributes:
        task: The coroutine's task, while it runs.
        has_started: Whether the loop has received the coroutine.
        has_succeeded: Whether it has ended with a result.
        has_failed: Whether it has ended with an exception or a cancellation.
    """

    __slots__ = ("_error", "_on_end", "_result", "has_failed", "has_started", "has_succeeded", "task")

    def __init__(self, on_end: Callable[[], object]) -> None:
        self._on_end = on_end
        self.task: asyncio.Task[None] | None = None
        self.has_started = False
        self.has_succeeded = False
        self.has_failed = False

    def start(self, work: Coroutine[Any, Any, T]) -> None:
        """Run a coroutine in a new task."""
        self.has_started = True
        on_failure = partial(self._on_task_failed, work)
        self.task = asyncio.get_running_loop().create_task(self._run(work, on_failure))
        self.task.add_done_callback(on_failure)

    async def _run(self, work: Coroutine[Any, Any, T], on_failure: Callable[[Any], None]) -> None:
        # Report the result from inside the task, and not from a done callback, which would run one iteration of the
        # loop later.
        result = await (_resumed(work) if getattr(work, "cr_suspended", False) else work)
        assert self.task is not None
        self.task.remove_done_callback(on_failure)
        # Drop the task here, so that it is freed on the loop's thread. If the task were freed on the caller's thread,
        # an interrupt that arrived during one of the task's finalizers would be swallowed.
        self.task = None
        self._succeed(result)

    def _on_task_failed(self, work: Coroutine[Any, Any, T], task: asyncio.Task[None]) -> None:
        # Close the coroutine to avoid a "never awaited" warning. The coroutine has not started if the task was
        # cancelled before its first step.
        work.close()
        self.task = None
        self._fail(asyncio.CancelledError() if task.cancelled() else cast(BaseException, task.exception()))

    def execute(self, function: Callable[[], T]) -> None:
        """Call a function that does not block."""
        try:
            result = function()
        except BaseException as error:
            self._fail(error)
        else:
            self._succeed(result)

    def _succeed(self, result: T) -> None:
        self._result = result
        self.has_succeeded = True
        self._on_end()

    def _fail(self, error: BaseException) -> None:
        self._error = error
        self.has_failed = True
        self._on_end()

    def cancel(self) -> None:
        """Cancel the coroutine if it is running."""
        if self.task is not None:
            self.task.cancel()

    def result(self) -> T:
        """Return the result, or raise the exception once."""
        if self.has_succeeded:
            return self._result
        try:
            raise self._error
        finally:
            # Break the reference cycle: the error's traceback refers to this frame, and so to `self`.
            del self._error


class BlockingRemoteCall(RemoteCall[T]):
    """A call on ``loop`` for which the thread or greenlet that creates it can wait."""

    __slots__ = ("_ended", "_loop")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._ended = new_latch()
        super().__init__(self._ended.release)

    def wait(self, timeout: float = math.inf) -> bool:
        """Block until the call has ended, and return whether it did in time. A signal handler may raise here.

        Raises:
            RuntimeError: The loop was closed first.
        """
        deadline = now() + timeout
        while not self._ended.acquire(timeout=min(timeout, LOOP_POLL_SECONDS)):
            if self._loop.is_closed() and not (self.has_succeeded or self.has_failed):
                raise RuntimeError("the call's event loop has stopped, because the service or the process has ended")
            timeout = deadline - now()
            if timeout <= 0:
                return False
        return True


def run_blocking(work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop, timeout: float | None = None) -> T:
    """Block until ``work`` has ended on ``loop``, and return its result. It keeps running if the wait ends first.

    To cancel and undo it after an interrupt instead, use :class:`recipes._core.blocking.blocking_call.UndoableCall`.

    Raises:
        TimeoutError: The timeout expired.
        concurrent.futures.CancelledError: The loop cancelled it.
        RuntimeError: The caller is a logging handler on one of the library's loops.
    """
    if is_in_log_handler():
        work.close()
        raise RuntimeError(IN_LOG_HANDLER)
    remote: BlockingRemoteCall[T] = BlockingRemoteCall(loop)
    loop.call_soon_threadsafe(remote.start, work)
    if not remote.wait(math.inf if timeout is None else timeout):
        raise TimeoutError
    try:
        return remote.result()
    except asyncio.CancelledError:
        raise concurrent.futures.CancelledError from None


async def run_on_loop(work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
    """Await ``work`` on another thread's ``loop``. A cancellation is passed on, without waiting for its effect."""
    ended = asyncio.Event()
    remote: RemoteCall[T] = RemoteCall(partial(post_unless_closed, asyncio.get_running_loop(), ended.set))
    loop.call_soon_threadsafe(remote.start, work)
    try:
        await ended.wait()
    except asyncio.CancelledError:
        post_unless_closed(loop, remote.cancel)
        raise
    return remote.result()


def post_unless_closed(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Call a function on a loop, from any thread. A closed loop has nothing left to notify."""
    try:
        loop.call_soon_threadsafe(function)
    except RuntimeError:
        if not loop.is_closed():
            raise
