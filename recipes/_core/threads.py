"""The thread pool for blocking handlers, such as a queue's.

A handler never waits for a thread: it gets the most recently idle one, or a new one. Starting a thread per call would
cost the loop as much as a request. ``ThreadPoolExecutor`` is unsuitable because its threads block process exit and
never time out when idle.

A handler inherits neither the context variables nor the locks of the previous one. ``threading.local`` state, such as a
database connection, is kept. After a failure, which may have broken that state, the thread exits. A thread that exits
closes its Django connections.
"""

from __future__ import annotations

import asyncio
import inspect
import queue
from collections import deque
from collections.abc import Callable
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar, cast

from recipes._base.callables import ABANDONED, Adapter, called_by
from recipes._base.loggers import get_logger
from recipes._core.django_connections import close_connections
from recipes._core.owner import with_own_locks
from recipes._core.stop_signal import StopSignal, current_stop
from recipes._core.telemetry import in_current_trace
from recipes.client.event_loops.concurrency import forward_exit, new_pool_wakeups, start_thread
from recipes.client.event_loops.cross_thread import post_unless_closed
from recipes.client.event_loops.forking import after_fork_in_child
from recipes.client.lease_clock import now

logger = get_logger("recipes.sync.bridge")

T = TypeVar("T")

REMIND_SECONDS = 5.0
"""How long a handler thread may keep running after cancellation before a warning is logged."""

IDLE_SECONDS = 2.0
"""A thread exits after this much idle time, which also frees its ``threading.local`` state."""

_idle: dict[_Worker, bool] = {}
"""The idle threads, oldest first. Removing one is atomic and gives the remover control of it."""

after_fork_in_child(_idle.clear)


class Activity:
    """The handlers that run on threads for one blocking call, which waits for them when it is interrupted.

    Attributes:
        running: How many are running.
        ended_at: When the last one ended.
    """

    __slots__ = ("ended_at", "running")

    def __init__(self) -> None:
        self.running = 0
        self.ended_at = 0.0

    def end(self) -> None:
        """Record that one has ended."""
        self.running -= 1
        self.ended_at = now()


current_activity: ContextVar[Activity] = ContextVar("recipes_activity", default=Activity())  # noqa: B039


class ThreadCall(Generic[T]):
    """One call of a blocking function on a pooled thread. Create it in the caller's context."""

    __slots__ = ("_called_by", "_error", "_function", "_has_failed", "_is_done", "_is_unwanted", "_result", "_stop")

    def __init__(self, function: Callable[[], T], stop: StopSignal | None) -> None:
        self._function = function
        self._stop = stop
        self._called_by = called_by.get()
        self._is_done = False
        self._has_failed = False
        self._is_unwanted = False
        self._error: BaseException | None = None

    def start(self, ended: Callable[[], None]) -> None:
        """Call the function, and then ``ended``, on a thread. If none can be started, that is the call's failure."""
        try:
            run_on_thread(self._run, ended)
        except RuntimeError as error:
            self._error = error
            self._has_failed = self._is_done = True
            ended()

    def _run(self) -> bool:
        if self._is_done:  # resumed after an interrupt
            return not self._has_failed
        called_by.set(self._called_by)
        current_stop.set(self._stop)
        try:
            self._result = self._function()
            self._is_done = True
        except BaseException as error:
            self._error = error
            self._has_failed = self._is_done = True
            forward_exit(error)
            if self._is_unwanted:
                self.discard()
        return not self._has_failed

    def discard(self) -> None:
        """Give up the outcome, which may be still to come. A failure is only logged."""
        self._is_unwanted = True  # before the check: the function may fail concurrently
        if (error := self._error) is not None:
            self._error = None
            logger.info("a function failed after it was stopped", exc_info=error)

    def outcome(self) -> T:
        """Return the result or raise the failure, once. An exception that stayed here would keep its frames alive."""
        if not self._has_failed:
            return self._result
        try:
            if isinstance(self._error, Exception):
                raise self._error
            # Re-raising an exit here would stop the loop and lose everything that the process holds.
            text = f"the function raised {self._error!r}, which ends a thread, not the program"
            raise RuntimeError(text) from self._error
        finally:
            self._error = None


class OnThread(Adapter, Generic[T]):
    """A blocking function as an async one: each call runs on a thread of its own.

    A thread cannot be cancelled. A cancelled call waits for the function to return, which should check ``lost`` or
    ``revoked`` on its argument. It abandons the thread only if the cancellation says so, or once the deadline is done.

    Args:
        function: The function. If it returns a coroutine, that runs on the loop.
        deadline: Returns the end of a service's drain period.
        original: The application's function, if ``function`` wraps it.
    """

    def __init__(
        self,
        function: Callable[..., T],
        deadline: Callable[[], asyncio.Future[None] | None] = lambda: None,
        *,
        original: Callable[..., object] | None = None,
    ) -> None:
        self.function = function
        self.deadline = deadline
        self.original = function if original is None else original

    async def __call__(self, *args: object) -> T:
        loop = asyncio.get_running_loop()
        done: asyncio.Future[None] = loop.create_future()

        def set_done() -> None:
            if not done.done():  # it is posted again after an interrupt
                done.set_result(None)

        call = ThreadCall(partial(self.function, *args), current_stop.get())
        activity = current_activity.get()
        activity.running += 1
        try:
            call.start(partial(post_unless_closed, loop, set_done))
            await asyncio.wait([done])
        except asyncio.CancelledError as cancellation:
            call.discard()
            await self._wait_out(done, cancellation)
            raise
        finally:
            activity.end()
        result = call.outcome()
        return cast(T, await result) if inspect.iscoroutine(result) else result

    async def _wait_out(self, done: asyncio.Future[None], cancellation: asyncio.CancelledError) -> None:
        ends = [done] if (deadline := self.deadline()) is None else [done, deadline]
        reminder = asyncio.get_running_loop().call_later(REMIND_SECONDS, self.remind)
        while not any(end.done() for end in ends) and ABANDONED not in cancellation.args:
            try:
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            except asyncio.CancelledError as again:
                cancellation = again
        reminder.cancel()
        if not done.done():
            self.report_abandoned()

    def remind(self) -> None:
        """Warn that a call keeps running although it was stopped."""
        logger.warning(
            "waiting for %r to return: it should check 'revoked' or 'lost'; a second interrupt stops waiting", self
        )

    def report_abandoned(self) -> None:
        """Warn that nothing waits for a call any longer."""
        logger.warning("abandoning %r; its thread keeps running until the function returns", self)

    def __repr__(self) -> str:
        return repr(self.function)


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
                    break
            if self._jobs and not self._run_next():
                break
        close_connections()

    def _run_next(self) -> bool:
        job = self._jobs[0]
        if job.succeeded is None:
            job.succeeded = Context().run(with_own_locks, job.function)
            if job.succeeded:
                _idle[self] = True
        job.ended()
        del self._jobs[0]
        return job.succeeded
