"""Calling user-supplied functions, sync or async, and handling their failures.

There are three roles: handlers (:func:`perform`, :class:`Handler`), listeners (:func:`call_listener`) and inline
callbacks such as predicates (:func:`call_inline`). Only the return value shows for certain whether a function is async,
since a lambda may return a coroutine. So :func:`check_function` and :func:`check_plain` reject what they can up front,
and the rest is checked on each call. A function whose body never ran is never treated as successful.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from datetime import timedelta
from itertools import pairwise
from typing import Any, Generic, TypeVar, cast, overload
from weakref import WeakSet

from recipes._base.arguments import check_timeout
from recipes._base.loggers import get_logger

logger = get_logger("recipes._base.functions")

F = TypeVar("F", bound=Callable[..., object])
T = TypeVar("T")

UNWIND_SECONDS = 1.0
"""Grace period for a cancelled handler with a timeout: enough for a ``finally``, but bounded in case that hangs too."""

ABANDONED = "the handler was abandoned"
"""Cancellation message: do not wait for a handler that runs on a thread."""

DRAINED = "the drain period has ended"
"""Cancellation message: wait for a handler that runs on a thread, and use its outcome."""

called_by: ContextVar[object | None] = ContextVar("recipes_called_by", default=None)
"""The object that called the running user function. If the function closes that object, the object must not wait for
the function. Handler threads inherit the value.
"""

_YIELDS = "is a generator function, so calling it does not run it: pass a function that returns"

_background_tasks: set[asyncio.Task[Any]] = set()
"""Strong references to background tasks; the event loop keeps only weak ones."""

_cancelled_by_recipe: WeakSet[asyncio.Task[Any]] = WeakSet()


def check_function(name: str, function: F) -> F:
    """Validate and return a regular or async function.

    Raises:
        TypeError: the argument is not callable, or is a generator function.

    >>> check_function("handler", None)
    Traceback (most recent call last):
    TypeError: handler=None: pass the function itself, without calling it
    """
    if not callable(function):
        raise TypeError(f"{name}={function!r}: pass the function itself, without calling it")
    if _is(inspect.isgeneratorfunction, function) or _is(inspect.isasyncgenfunction, function):
        raise TypeError(f"{name}={_name(function)} {_YIELDS}")
    return function


def check_plain(name: str, function: F, advice: str = "use a plain def") -> F:
    """Validate and return a synchronous function.

    Raises:
        TypeError: the function is an ``async def``, or :func:`check_function` rejects it.

    >>> check_plain("condition", asyncio.sleep)
    Traceback (most recent call last):
    TypeError: condition=sleep is an async function and would never be awaited: use a plain def
    """
    if _is(inspect.iscoroutinefunction, check_function(name, function)):
        raise TypeError(f"{name}={_name(function)} is an async function and would never be awaited: {advice}")
    return function


def _is(kind: Callable[[object], bool], function: Callable[..., object]) -> bool:
    return kind(function) or kind(type(function).__call__)


def _name(function: object) -> str:
    return getattr(function, "__qualname__", None) or repr(function)


def _call(function: Callable[..., T], args: tuple[object, ...]) -> T:
    """Call a function; raise TypeError if it only created a generator."""
    result = function(*args)
    if (inspect.isgenerator(result) or inspect.isasyncgen(result)) and not inspect.isawaitable(result):
        name = result.__name__
        if name != "<genexpr>":
            raise TypeError(f"{name} {_YIELDS}")
    return result


def call_inline(function: Callable[..., T], *args: object) -> T:
    """Call a function that must be synchronous, such as a predicate, and return its result.

    Raises:
        TypeError: it returned a coroutine or a future, which would always be truthy.
    """
    result = function(*args)
    if inspect.iscoroutine(result):
        result.close()
    elif not (asyncio.isfuture(result) or inspect.isasyncgen(result)):
        return result
    raise TypeError(f"{_name(function)} is async, but its result is needed immediately: use a plain def")


def call_listener(what: str, listener: Callable[..., object], *args: object) -> None:
    """Call a listener on the loop; an ``async`` listener runs as a task. Errors are logged as "``what`` failed"."""

    def ended(task: asyncio.Task[object]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("%s failed", what, exc_info=error)

    try:
        result = _call(listener, args)
        if inspect.iscoroutine(result):
            run_in_background(asyncio.create_task(result)).add_done_callback(ended)
    except (Exception, asyncio.CancelledError):  # nothing is awaited here, so the cancellation is not the caller's
        logger.exception("%s failed", what)


def run_in_background(task: asyncio.Task[T]) -> asyncio.Task[T]:
    """Keep a strong reference to a background task until it finishes, and return the task."""
    _background_tasks.add(task)
    task.add_done_callback(_background_tasks.discard)
    return task


@overload
async def perform(function: Callable[..., Awaitable[T]], *args: object) -> T: ...


@overload
async def perform(function: Callable[..., object], *args: object) -> object: ...


async def perform(function: Callable[..., object], *args: object) -> object:
    """Call a function and return its result, awaiting the result if it is awaitable.

    Raises:
        RuntimeError: the function raised CancelledError although the calling task was not cancelled.
    """
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    try:
        result = _call(function, args)
        return await result if inspect.isawaitable(result) else result
    except asyncio.CancelledError as error:
        if task.cancelling():
            raise
        raise RuntimeError(f"{_name(function)} raised CancelledError: something it awaited was cancelled") from error


async def perform_in_task(function: Callable[..., object], *args: object) -> object:
    """Like :func:`perform`, in a new task. So the function cannot cancel the caller, or change its context."""
    task = asyncio.create_task(perform(function, *args), name="recipes-handler")
    try:
        return await task
    except asyncio.CancelledError as error:
        caller = asyncio.current_task()
        if caller is None or caller.cancelling():
            raise
        raise self_cancellation_error() from error


def cancel_handler(task: asyncio.Task[Any], message: str | None = None) -> None:
    """Cancel a task that runs application code, for a reason that is not that code's failure.

    The message cannot carry this fact: ``gather`` and cleanup code raise other CancelledErrors than the original.
    """
    _cancelled_by_recipe.add(task)
    task.cancel(message)


def is_cancelled_by_recipe(task: asyncio.Task[Any]) -> bool:
    """Return whether :func:`cancel_handler` was called for a task."""
    return task in _cancelled_by_recipe


def self_cancellation_error() -> RuntimeError:
    """Return the failure of a function whose task was cancelled by the application, not by its recipe."""
    return RuntimeError("the handler raised CancelledError: its task was cancelled by the application")


def perform_blocking(function: Callable[..., T], *args: object) -> T:
    """Call a function on a thread with no event loop and return its result; run a coroutine to completion."""
    result = _call(function, args)
    return cast(T, asyncio.run(result)) if inspect.iscoroutine(result) else result


class Handler(Generic[T]):
    """Wraps a handler so that ``await handler(item)`` raises an ``Exception`` for every failed attempt.

    Failures include ``sys.exit()``, an internal CancelledError and a timeout (``TimeoutError``). Exceptions aimed at
    the worker propagate: its cancellation, Ctrl-C, and an exit raised by a signal handler.

    Args:
        function: Handles one item. A synchronous function runs on the loop and cannot be interrupted.
        timeout: Seconds per item, or None for no limit.

    Raises:
        TypeError: :func:`check_function` rejects the function.
    """

    __slots__ = ("_function", "_timeout")

    def __init__(self, function: Callable[[T], object], timeout: float | timedelta | None = None) -> None:
        self._function = check_function("handler", function)
        self._timeout = check_timeout(timeout)

    def __call__(self, item: T) -> Awaitable[None]:
        return self._attempt(item) if self._timeout is None else self._attempt_with_timeout(item, self._timeout)

    async def _attempt(self, item: T) -> None:
        try:
            result = await perform(self._function, item)
            if isinstance(result, concurrent.futures.Future):  # handed to an executor, and not done yet
                await perform(asyncio.wrap_future, result)
        except (Exception, asyncio.CancelledError, KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            if comes_from_signal(error):
                raise
            raise RuntimeError(f"{_name(self._function)} raised {error!r}: to stop the worker, call stop()") from error

    async def _attempt_with_timeout(self, item: T, seconds: float) -> None:
        # Use a separate task, so that the attempt ends even if the function ignores cancellation.
        task = asyncio.create_task(self._attempt(item), name="recipes-handler")
        where: BaseException | None = None
        try:
            finished, _ = await asyncio.wait({task}, timeout=seconds)
        finally:
            if not task.done():
                where = await self._abandon(task)
        if not finished:
            raise TimeoutError(f"the handler timed out after {seconds:g} s") from where
        if task.cancelled():
            raise self_cancellation_error()
        task.result()

    async def _abandon(self, task: asyncio.Task[None]) -> BaseException | None:
        """Cancel an attempt and return its exception, whose traceback shows where it hung."""
        run_in_background(task).cancel(ABANDONED)
        await asyncio.wait({task}, timeout=UNWIND_SECONDS)
        if not task.done():
            logger.warning("%s is still running after cancellation; abandoning it", _name(self._function))
            return None
        try:
            return task.exception()
        except asyncio.CancelledError as error:
            return error


def comes_from_signal(error: BaseException) -> bool:
    """Return whether the error was raised by a signal handler.

    A frame belongs to a signal handler if its code is installed as one, or if one of its arguments is the interrupted
    frame. The second test covers handlers that are wrapped or have uninstalled themselves.
    """
    installed = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    return any(
        frame.f_code in installed or any(value is interrupted for value in frame.f_locals.values())
        for (interrupted, _), (frame, _) in pairwise(traceback.walk_tb(error.__traceback__))
    )


def mark_coroutine_function(function: F) -> F:
    """Make a plain function that returns a coroutine count as a coroutine function."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        function._is_coroutine = asyncio.coroutines._is_coroutine  # type: ignore[attr-defined]
    return function
