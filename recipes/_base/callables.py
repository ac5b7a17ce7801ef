"""Calling the application's functions, of whichever kind they are and however they end.

A function does work (:func:`perform`, :class:`Handler`), is told something (:func:`tell`) or answers a question
(:func:`ask`). Its kind shows for sure only in what it returns, since a lambda may return a coroutine. So what can be
seen beforehand is refused where the function is given (:func:`check_function`, :func:`check_plain`), and the rest is
settled at the call. A function whose body has not run never counts as having returned.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import logging
import signal
import traceback
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from datetime import timedelta
from itertools import pairwise
from typing import Any, Generic, TypeVar, cast, overload

from recipes._base.arguments import check_timeout

logger = logging.getLogger("recipes._base.functions")

F = TypeVar("F", bound=Callable[..., object])
T = TypeVar("T")

UNWIND_SECONDS = 1.0
"""How long a cancelled handler with a time limit is waited for: enough for a ``finally``, but that may hang as well."""

ABANDONED = "the handler is not waited for"
"""The message of a cancellation after which work on a thread is left to itself."""

DRAINED = "the drain period has ended"
"""The message of a cancellation after which work on a thread is waited for, and its outcome still counts."""

called_by: ContextVar[object | None] = ContextVar("recipes_called_by", default=None)
"""What has called the application's function that runs now, so that it does not wait for that function when the
function closes it. Work on a thread inherits it."""

_YIELDS = "yields, so a call does not run it: give a function that returns"

_unattended: set[asyncio.Task[Any]] = set()
"""Tasks that nobody waits for; the loop alone does not keep them alive."""


def check_function(name: str, function: F) -> F:
    """Return ``function`` if calling it, and awaiting the result if need be, runs it.

    Raises:
        TypeError: it cannot be called, or is a generator function.

    >>> check_function("handler", None)
    Traceback (most recent call last):
    TypeError: handler=None: give the function itself, without calling it
    """
    if not callable(function):
        raise TypeError(f"{name}={function!r}: give the function itself, without calling it")
    if _is(inspect.isgeneratorfunction, function) or _is(inspect.isasyncgenfunction, function):
        raise TypeError(f"{name}={_name(function)} {_YIELDS}")
    return function


def check_plain(name: str, function: F, advice: str = "give a plain def") -> F:
    """Return ``function`` if it can be called where nothing is awaited.

    Raises:
        TypeError: it is an ``async def``, or :func:`check_function` refuses it.

    >>> check_plain("condition", asyncio.sleep)
    Traceback (most recent call last):
    TypeError: condition=sleep is an async function, which nothing would await here: give a plain def
    """
    if _is(inspect.iscoroutinefunction, check_function(name, function)):
        raise TypeError(f"{name}={_name(function)} is an async function, which nothing would await here: {advice}")
    return function


def _is(kind: Callable[[object], bool], function: Callable[..., object]) -> bool:
    return kind(function) or kind(type(function).__call__)


def _name(function: object) -> str:
    return getattr(function, "__qualname__", None) or repr(function)


def _call(function: Callable[..., T], args: tuple[object, ...]) -> T:
    """Return what a function returns, unless that is a generator function's body, still to be run."""
    result = function(*args)
    if (inspect.isgenerator(result) or inspect.isasyncgen(result)) and not inspect.isawaitable(result):
        name = result.__name__
        if name != "<genexpr>":
            raise TypeError(f"{name} {_YIELDS}")
    return result


def ask(function: Callable[..., T], *args: object) -> T:
    """Return the answer of a function that cannot be waited for, such as a condition.

    Raises:
        TypeError: it returned a coroutine or a future, which would always count as true.
    """
    answer = function(*args)
    if inspect.iscoroutine(answer):
        answer.close()
    elif not (asyncio.isfuture(answer) or inspect.isasyncgen(answer)):
        return answer
    raise TypeError(f"{_name(function)} is async, and its answer is needed at once: give a plain def")


def tell(what: str, listener: Callable[..., object], *args: object) -> None:
    """Call a listener on the loop; an ``async`` one goes on as a task. A failure is logged as "``what`` failed"."""

    def ended(task: asyncio.Task[object]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("%s failed", what, exc_info=error)

    try:
        result = _call(listener, args)
        if inspect.iscoroutine(result):
            leave_running(asyncio.create_task(result)).add_done_callback(ended)
    except (Exception, asyncio.CancelledError):  # nothing is awaited here, so the cancellation is not the caller's
        logger.exception("%s failed", what)


def leave_running(task: asyncio.Task[T]) -> asyncio.Task[T]:
    """Return a task, which is kept alive until its end though nobody waits for it."""
    _unattended.add(task)
    task.add_done_callback(_unattended.discard)
    return task


@overload
async def perform(function: Callable[..., Awaitable[T]], *args: object) -> T: ...


@overload
async def perform(function: Callable[..., object], *args: object) -> object: ...


async def perform(function: Callable[..., object], *args: object) -> object:
    """Call a function once, and return its result, awaited if it can be.

    Raises:
        RuntimeError: a CancelledError left the function, though nobody has cancelled the calling task.
    """
    task = asyncio.current_task()
    assert task is not None, "a coroutine runs in a task"
    try:
        result = _call(function, args)
        return await result if inspect.isawaitable(result) else result
    except asyncio.CancelledError as error:
        if task.cancelling():
            raise
        raise RuntimeError(f"{_name(function)} raised CancelledError: what it waited for was cancelled") from error


def perform_blocking(function: Callable[..., T], *args: object) -> T:
    """Call a function once on a thread without a loop, and return its result; a coroutine is run to its end."""
    result = _call(function, args)
    return cast(T, asyncio.run(result)) if inspect.iscoroutine(result) else result


class Handler(Generic[T]):
    """A function that handles items: ``await handler(item)`` raises an ``Exception`` for every failed try.

    That includes ``sys.exit()``, a CancelledError from within, and the end of its time (``TimeoutError``). What is
    meant for the worker passes: its cancellation, Ctrl-C, and an exit that a signal's handler raises.

    Args:
        function: Handles one item. A plain function runs on the loop, where nothing can interrupt it.
        timeout: Seconds for each item; no limit when None.

    Raises:
        TypeError: :func:`check_function` refuses the function.
    """

    __slots__ = ("_function", "_timeout")

    def __init__(self, function: Callable[[T], object], timeout: float | timedelta | None = None) -> None:
        self._function = check_function("handler", function)
        self._timeout = check_timeout(timeout)

    def __call__(self, item: T) -> Awaitable[None]:
        return self._try(item) if self._timeout is None else self._try_in_time(item, self._timeout)

    async def _try(self, item: T) -> None:
        try:
            result = await perform(self._function, item)
            if isinstance(result, concurrent.futures.Future):  # handed to an executor, and not done yet
                await perform(asyncio.wrap_future, result)
        except (Exception, asyncio.CancelledError, KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            if _comes_from_signal(error):
                raise
            raise RuntimeError(f"{_name(self._function)} raised {error!r}: to end the worker, call stop()") from error

    async def _try_in_time(self, item: T, seconds: float) -> None:
        # A task of its own, so that the try ends even if the function ignores its cancellation.
        task = asyncio.create_task(self._try(item), name="recipes-handler")
        where: BaseException | None = None
        try:
            in_time, _ = await asyncio.wait({task}, timeout=seconds)
        finally:
            if not task.done():
                where = await self._abandon(task)
        if not in_time:
            raise TimeoutError(f"the handler did not end in {seconds:g} s") from where
        await perform(task.result)

    async def _abandon(self, task: asyncio.Task[None]) -> BaseException | None:
        """Cancel a try; return what it ended with, whose traceback shows where it hung."""
        leave_running(task).cancel(ABANDONED)
        await asyncio.wait({task}, timeout=UNWIND_SECONDS)
        if not task.done():
            logger.warning("%s goes on after its cancellation, and is not waited for", _name(self._function))
            return None
        try:
            return task.exception()
        except asyncio.CancelledError as error:
            return error


def _comes_from_signal(error: BaseException) -> bool:
    """Return whether a signal's handler raised an error, in whatever code it happened to interrupt.

    Such a handler is known by being installed or, if it is wrapped or has removed itself, by its argument: the frame
    that it interrupted.
    """
    installed = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    return any(
        frame.f_code in installed or any(value is interrupted for value in frame.f_locals.values())
        for (interrupted, _), (frame, _) in pairwise(traceback.walk_tb(error.__traceback__))
    )
