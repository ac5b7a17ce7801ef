"""The thread pool for blocking handlers, such as a queue's.

A handler never waits for a thread: it gets the most recently idle one, or a new one. Starting a thread per call would
cost the loop as much as a request. ``ThreadPoolExecutor`` is unsuitable because its threads block process exit and
never time out when idle.

A handler inherits neither the context variables nor the locks of the previous one. ``threading.local`` state, such as a
database connection, is kept. After a failure, which may have broken that state, the thread exits.
"""

from __future__ import annotations

import asyncio
import math
import queue
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context, ContextVar
from dataclasses import dataclass
from typing import TypeVar

from recipes._base.callables import ABANDONED, DRAINED, called_by, perform_blocking
from recipes._base.loggers import get_logger
from recipes._core.owner import stand_ins
from recipes._core.telemetry import in_current_trace
from recipes.client.concurrency import forward_exit, new_pool_wakeups, start_thread
from recipes.client.forking import after_fork_in_child
from recipes.client.lease_clock import now

logger = get_logger("recipes.sync.bridge")

T = TypeVar("T")

REMIND_SECONDS = 5.0
"""How long a handler thread may keep running after cancellation before a warning is logged."""

_STILL_RUNNING = "waiting for %r to return: it should check 'revoked' or 'lost'; a second interrupt stops waiting"

IDLE_SECONDS = 2.0
"""A thread exits after this much idle time, which also frees its ``threading.local`` state."""

_idle: dict[_Worker, bool] = {}
"""The idle threads, oldest first. Removing one is atomic and gives the remover control of it."""

after_fork_in_child(_idle.clear)


class HandlerStopwatch:
    """Times a handler in the current context, without its hand-offs to and from threads.

    On a saturated machine those take far longer than a short handler, and say nothing about the next one.
    """

    def __init__(self) -> None:
        self._began = now()
        _stopwatch.set(self)

    def exclude(self, seconds: float) -> None:
        """Subtract a hand-off."""
        self._began += seconds

    @property
    def seconds(self) -> float:
        """The time so far."""
        return now() - self._began


_stopwatch: ContextVar[HandlerStopwatch | None] = ContextVar("recipes_stopwatch", default=None)


class _CallOwner(threading.Thread):
    """A placeholder thread that owns the locks acquired during one call. It is never started."""

    def __init__(self) -> None:
        super().__init__(name="recipes-work")
        self.thread: threading.Thread | None = threading.current_thread()

    def is_alive(self) -> bool:
        return self.thread is not None

    def perform(self, function: Callable[[], bool]) -> bool:
        thread = threading.current_thread()
        try:
            stand_ins[thread] = self
            return function()
        finally:
            self.thread = None
            del stand_ins[thread]


async def call_on_thread(function: Callable[..., T], *args: object, deadline: asyncio.Future[None] | None = None) -> T:
    """Call a blocking function on a thread of its own, and return its result.

    A thread cannot be cancelled. On cancellation the recipes wait for the function to return; it should check ``lost``
    or ``revoked`` on its argument. A handler is not notified when its drain period ends, so its outcome still counts in
    that case. The thread is abandoned only at the handler's timeout, or if it is cancelled and ``deadline`` is done.
    """
    loop = asyncio.get_running_loop()
    done: asyncio.Future[None] = loop.create_future()
    results: list[T] = []
    errors: list[BaseException] = []
    origin = called_by.get()
    run_seconds = math.inf
    submitted_at = now()

    def body() -> bool:
        nonlocal run_seconds
        if results or errors:  # resumed after an interrupt
            return not errors
        called_by.set(origin)
        began = now()
        try:
            results.append(perform_blocking(function, *args))
            run_seconds = now() - began
        except BaseException as error:
            errors.append(error)
            forward_exit(error)
        return not errors

    def set_done() -> None:
        if not done.done():  # ended() is repeated after an interrupt
            done.set_result(None)

    def ended() -> None:
        try:
            loop.call_soon_threadsafe(set_done)
        except RuntimeError:
            if not loop.is_closed():
                raise  # from a signal handler
            logger.debug("%r returned after the event loop was closed", function)

    run_on_thread(body, ended)
    await _wait_for_thread(function, done, deadline)
    if (stopwatch := _stopwatch.get()) is not None:
        stopwatch.exclude(max(0.0, now() - submitted_at - run_seconds))
    if errors:
        if isinstance(errors[0], Exception):
            raise errors[0]
        # Re-raising an exit here would stop the loop and lose everything that the process holds.
        raise RuntimeError(f"{function!r} raised {errors[0]!r}, which ends a thread, not the program") from errors[0]
    return results[0]


async def _wait_for_thread(function: object, done: asyncio.Future[None], deadline: asyncio.Future[None] | None) -> None:
    """Wait for ``done``, even if cancelled. Raise the cancellation unless the thread's outcome counts."""
    try:
        await asyncio.wait([done])
        return
    except asyncio.CancelledError as error:
        cancellations = [error]
    is_drained = DRAINED in cancellations[0].args
    if is_drained and deadline is None:
        logger.warning("%r runs on a thread, which cannot be cancelled: waiting for its outcome", function)
    ends = [done] if deadline is None else [done, deadline]
    reminder = asyncio.get_running_loop().call_later(REMIND_SECONDS, logger.warning, _STILL_RUNNING, function)
    if is_drained:  # the recipe has logged that it is late
        reminder.cancel()
    try:
        while not done.done():
            is_past_deadline = deadline is not None and deadline.done()
            if ABANDONED in cancellations[-1].args or is_past_deadline:
                logger.warning("abandoning %r; its thread keeps running until the function returns", function)
                raise cancellations[-1]
            try:
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            except asyncio.CancelledError as error:
                cancellations.append(error)
    finally:
        reminder.cancel()
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    others = [error for error in cancellations if DRAINED not in error.args]
    for _ in range(len(cancellations) - len(others)):
        task.uncancel()
    if others:
        raise others[-1]


def run_on_thread(function: Callable[[], bool], ended: Callable[[], None]) -> None:
    """Call a function on a dedicated thread, in a context that has only the caller's trace.

    Under gevent, either function may be interrupted and called again.

    Args:
        function: Returns whether it succeeded. Must not raise.
        ended: Called afterwards, once the thread can accept the next function.
    """
    try:
        worker, _ = _idle.popitem()
    except KeyError:
        worker = _Worker()
        start_thread(worker.serve, "recipes-work")
    worker.submit(_Job(in_current_trace(function), ended))


@dataclass
class _Job:
    """A function for a worker, and how far it has come."""

    function: Callable[[], bool]
    ended: Callable[[], None]
    succeeded: bool | None = None


class _Worker:
    """A pooled thread. A job stays queued until it has ended, so that :meth:`serve` can resume after an interrupt."""

    def __init__(self) -> None:
        self._jobs: deque[_Job] = deque()
        self._wakeups = new_pool_wakeups()

    def submit(self, job: _Job) -> None:
        self._jobs.append(job)
        self._wakeups.put(None)

    def serve(self) -> None:
        self._wakeups.put(None)  # an interrupt may have cost one
        while True:
            try:
                self._wakeups.get(timeout=IDLE_SECONDS)
            except queue.Empty:
                if _idle.pop(self, False):
                    return
            if self._jobs and not self._run_next():
                return

    def _run_next(self) -> bool:
        job = self._jobs[0]
        if job.succeeded is None:
            job.succeeded = Context().run(_CallOwner().perform, job.function)
            if job.succeeded:
                _idle[self] = True
        job.ended()
        del self._jobs[0]
        return job.succeeded
