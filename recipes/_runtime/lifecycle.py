"""Lifecycle base classes and helpers for recipe objects.

:class:`Openable` and :class:`Reader` are the two kinds of context manager. :class:`Condition` wakes tasks that wait for
an in-process change. :func:`any_thread` marks thread-safe members. :func:`start_detached` starts background tasks.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator
from contextvars import Context
from datetime import timedelta
from functools import wraps
from types import TracebackType
from typing import Any, ParamSpec, Self, TypeVar

from recipes._runtime.arguments import TimeLimit
from recipes._runtime.failures import EXITS, failure_of
from recipes._runtime.loggers import get_logger

logger = get_logger("recipes.background")

P = ParamSpec("P")
T = TypeVar("T")


def any_thread(function: Callable[P, T]) -> Callable[P, T]:
    """Mark a method as safe to call from any thread or signal handler, as every property of a proxied class must be.

    The blocking API calls it directly, because the loop may be waiting for the caller, for example on a ``logging``
    lock. So it shares no lock with the loop: it reads what the loop publishes by one assignment, and copies a
    container before iterating over it.
    """
    return function


def undone_by(undo: Callable[[Any, Any], Awaitable[object]]) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Mark an async method whose result is something that the caller holds.

    A blocking caller can be interrupted after the method has returned on the loop, and before the result reaches it.
    The blocking API then awaits ``undo(self, result)``, which must give back that result and nothing else.
    """

    def mark(method: Callable[P, T]) -> Callable[P, T]:
        method.undo = undo  # type: ignore[attr-defined]
        return method

    return mark


class Done:
    """The result of a call that has already completed. Awaiting it is optional."""

    def __await__(self) -> Generator[None, None, None]:
        yield from ()

    def __repr__(self) -> str:
        return "<done>"


def optionally_awaited(method: Callable[P, None]) -> Callable[P, Done]:
    """Let callers await a plain ``close()``, as they do that of every other async object."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Done:
        method(*args, **kwargs)
        return Done()

    return call


async def result_of(task: asyncio.Future[T]) -> T:
    """Await a task without cancelling it if the caller is cancelled.

    Like ``asyncio.shield``, which in Python 3.14 logs an error if the task fails afterwards.
    """
    await asyncio.wait({task})
    return task.result()


class Openable:
    """Base class for objects with :meth:`open` and :meth:`close`; ``async with`` calls both."""

    async def open(self) -> Self:
        """Open the object and return it."""
        raise NotImplementedError

    async def close(self) -> None:
        """Close the object."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()


class Reader:
    """An async iterator that is ready on creation; ``async with`` calls :meth:`close` on exit."""

    @optionally_awaited
    def close(self) -> None:
        """Close the iterator; a waiting reader stops iterating. Idempotent."""
        raise NotImplementedError

    def __aiter__(self) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class Condition:
    """A lock-free condition variable. Notifications are not stored, so never ``await`` between check and wait. ::

        while not condition():
            await condition.wait()

    Args:
        crowded: The error message for a second concurrent waiter. If empty, any number of tasks may wait.

    Attributes:
        error: The error passed to :meth:`end`, or None before that.
        closed_subject: The subject passed to :meth:`close`, or "" before that.
    """

    __slots__ = ("_crowded", "_process", "_waiters", "closed_subject", "error")

    def __init__(self, crowded: str = "") -> None:
        self._crowded = crowded
        self.closed_subject = ""
        self.error: Exception | None = None
        self._process = os.getpid()
        self._waiters: dict[asyncio.Future[None], None] = {}

    async def wait(self) -> None:
        """Wait for the next :meth:`notify_all`.

        Raises:
            Exception: the error passed to :meth:`end`.
            RuntimeError: another task is waiting, and only one is allowed.
        """
        if self.error is not None:
            raise self.error
        self._drop_inherited_waiters()
        if self._crowded and self._waiters:
            raise RuntimeError(self._crowded)
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = None
        try:
            await waiter
        finally:
            self._waiters.pop(waiter, None)

    async def wait_for(
        self, condition: Callable[[], bool], timeout: float | timedelta | None, sentence: Callable[[str], str]
    ) -> None:
        """Wait until a predicate is true, checking it after each notification.

        Args:
            timeout: Seconds to wait, or None to wait forever.
            sentence: Builds the error message from the formatted timeout.

        Raises:
            WaitTimeoutError: the timeout expired.
            RuntimeError: there is no timeout, and :meth:`close` was called.
            Exception: the error passed to :meth:`end`.
        """
        async with TimeLimit(timeout, sentence):
            while not condition():
                if self.closed_subject and timeout is None:
                    raise self.error or RuntimeError(f"{self.closed_subject} was closed before the condition was met")
                await self.wait()

    def notify_all(self) -> None:
        """Wake all current waiters, in the order in which they began to wait."""
        if not self._waiters:
            return
        self._drop_inherited_waiters()
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _drop_inherited_waiters(self) -> None:
        """Drop waiters inherited across a fork; their tasks belong to the parent."""
        if self._process != os.getpid():
            self._process = os.getpid()
            self._waiters = {}

    def end(self, error: Exception) -> None:
        """Raise ``error`` in all current and future waiters."""
        self.error = error
        self.notify_all()

    def close(self, subject: str) -> None:
        """Fail the calls of :meth:`wait_for` that would wait forever, because ``subject`` will not change again.

        A call with a timeout still waits for it: a polling loop expects ``TimeoutError``, and must not spin.
        """
        self.closed_subject = subject
        self.notify_all()

    def resume(self) -> None:
        """Undo :meth:`end` for future waiters."""
        self.error = None


class ClosedError(RuntimeError):
    """A client or a session was used after it was closed."""


CLOSED_ERRORS = (ClosedError, StopAsyncIteration)
"""How a background task learns that its client, session or watch was closed, which is a normal way for it to end."""


def start_detached(
    work: Coroutine[Any, Any, T], *, name: str | None = None, log_failure: bool = True
) -> asyncio.Task[T]:
    """Start a task in an empty context. For work that outlives the call that starts it, or serves other callers too.

    Such a task would otherwise log the request id of its first caller, join that caller's trace and keep its objects
    alive. Timers and done callbacks of this kind pass ``context=Context()`` for the same reason.

    Args:
        log_failure: Whether to log the exception that ends the task. Pass False if the task's owner raises or reports
            it. ``asyncio.wait`` does neither.
    """
    task = asyncio.get_running_loop().create_task(work, name=name, context=Context())
    if log_failure:
        task.add_done_callback(log_if_failed, context=Context())
    return task


def start_loop(work: Coroutine[Any, Any, None], *, name: str | None = None) -> asyncio.Task[None]:
    """Like :func:`start_detached`, for a loop that must also not end silently with another task's cancellation."""
    task = start_detached(work, name=name, log_failure=False)
    task.add_done_callback(lambda task: _log_failure(task, failure_of(task)), context=Context())
    return task


def log_if_failed(task: asyncio.Task[Any]) -> None:
    """Log the unexpected exception of a finished task, with its traceback.

    asyncio logs it only when the task is garbage-collected, and never if the owner calls ``cancel()`` before that.
    ``SystemExit`` and ``KeyboardInterrupt`` are not logged, because they have already reached the loop's caller.
    """
    _log_failure(task, None if task.cancelled() else task.exception())


def _log_failure(task: asyncio.Task[Any], error: BaseException | None) -> None:
    if error is not None and is_unexpected(error):
        logger.error("unexpected error in the background task %s: %r", task.get_name(), error, exc_info=error)


def is_unexpected(error: BaseException) -> bool:
    """Return whether a background task's exception shows a fault, and not just an exit or a closed client."""
    if isinstance(error, BaseExceptionGroup):
        return any(is_unexpected(inner) for inner in error.exceptions)
    return not isinstance(error, (*CLOSED_ERRORS, *EXITS))


def mark_retrieved(task: asyncio.Task[Any]) -> None:
    """Suppress asyncio's "exception was never retrieved" log for a shared task whose waiters have all left."""
    if not task.cancelled():
        task.exception()


async def cancel_and_wait(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks and wait until they have ended, without raising their exceptions. There may be no tasks."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)


async def first_of(*steps: Awaitable[object]) -> None:
    """Wait for the first step to finish, then cancel and await the others. Re-raise any step's exception."""
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        # SystemExit and KeyboardInterrupt are not re-raised, because asyncio has already raised them out of the loop.
        if isinstance(result, BaseException) and not isinstance(result, (asyncio.CancelledError, *EXITS)):
            raise result


async def concurrently(main: Awaitable[T], *others: Awaitable[object]) -> T:
    """Run independent steps concurrently, and return the result of ``main``.

    Unlike with ``asyncio.gather``, no step is still running when this raises, so the caller can undo them all. If
    several steps fail, the exception of the earliest argument is raised.
    """
    task = asyncio.ensure_future(main)
    for result in await asyncio.gather(task, *others, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
    return task.result()
