"""The way from blocking code to the background loop: coroutines become calls, async iterators iterators.

One daemon thread per process runs the loop (:mod:`recipes.client.background`); another one renews leases.
Everything of the asynchronous recipes happens there. A :class:`BlockingProxy` stands for one asynchronous object and
has its methods, blocking; the proxies are generated (``make proxies``).

Rules:

- A call that is interrupted (Ctrl-C, an exception that a signal's handler raises) is cancelled, and its cleanup waited
  for, but only for a moment: while the servers are away the cleanup goes on in the background. Functions of yours that
  work for the call are waited for until they end, or until a second interrupt. At the end of the process what is still
  open is revoked.
- A signal's handler may call the recipes, wherever it interrupts them.
- When the process ends, calls that daemon threads still wait for end these threads, quietly.
- The loop never waits for your code. Functions that the recipes call for the sake of telling you something run on
  threads, each in order and apart from the others (:mod:`recipes.sync.callbacks`); those that do work run on a thread
  each; only those that answer a question (a condition, a strategy) run on the loop, and may not call the recipes.
  Models are validated and serialized on the calling thread (:mod:`recipes.sync.serializing`).
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar, copy_context
from datetime import timedelta
from importlib import import_module
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, TypeVar, cast

from recipes._base.arguments import in_seconds
from recipes._base.callables import ABANDONED, DRAINED, ask, called_by, check_plain, perform_blocking
from recipes.client.background import background_loop, on_background_thread, post, process_ends
from recipes.client.cancellation import in_a_hurry
from recipes.client.forking import Origin
from recipes.client.lease_clock import now
from recipes.locks.owner import blocking_caller, caller
from recipes.sync.callbacks import Lane
from recipes.sync.proxy_table import PROXIED
from recipes.sync.threads import run_on_thread

if TYPE_CHECKING:
    from recipes.client.client import Client

logger = logging.getLogger(__name__)

REMIND_SECONDS = 5.0
"""How long work on a thread may go on after it should have ended before a warning says that it is waited for."""

_WAITED_FOR = "%r should end, and is waited for: have it look at 'revoked' or 'lost'; a second interrupt stops waiting"

_NOT_ASYNC = "give a plain def, or take the recipe from recipes instead of recipes.sync"

CLEANUP_SECONDS = 0.3
"""How long an interrupted call waits until it has given back what it took: a few exchanges with a server that is there.
While none is, Ctrl-C must not take longer than somebody at a terminal waits."""

LOOP_LOOK_SECONDS = 1.0
"""A thread that waits looks so often whether the loop still runs."""

P = ParamSpec("P")
T = TypeVar("T")
H = TypeVar("H")
"""What the holder of a blocking lock gets."""


class BlockingProxy:
    """The blocking side of an asynchronous object. Equal when they stand for the same one."""

    _inner: object

    def __init__(self) -> None:
        raise TypeError(f"{type(self).__name__} objects are made by the recipes, not by hand")

    if not TYPE_CHECKING:  # a type checker would think that everything is there

        def __getattr__(self, name: str) -> NoReturn:
            hint = ""
            if name in ("_core", "rpc"):  # what an asynchronous recipe looks for in its client
                hint = "; this one blocks: take the recipe from recipes.sync too, or the client from recipes"
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}{hint}")

    def _wrap(self, value: object) -> object:
        return self if value is self._inner else wrap(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BlockingProxy) and self._inner is other._inner

    def __hash__(self) -> int:
        return hash(id(self._inner))

    def __repr__(self) -> str:
        return repr(self._inner)


def inner_client(client: object) -> Client:
    """Return the asynchronous client that a blocking one stands for.

    Raises:
        TypeError: it is no blocking client: an asynchronous one, or a name.
    """
    inner = getattr(client, "_inner", None)  # an asynchronous client raises an error of its own
    if inner is None:
        raise TypeError(f'client={client!r}: give the client first, then the name: Lock(kv, "name")')
    return cast("Client", inner)


def wrap(value: object) -> object:
    """Return the proxy of a result; a value, which needs none, as it is."""
    if isinstance(value, asyncio.Event):
        return Event(value)
    if isinstance(value, tuple):
        return tuple(wrap(item) for item in value) if type(value) is tuple else value
    if isinstance(value, list):
        return [wrap(item) for item in value]
    if isinstance(value, dict):
        return {key: wrap(item) for key, item in value.items()}
    kind = type(value)
    if kind not in _proxies:
        _proxies[kind] = _find_proxy(kind)
    proxy_type = _proxies[kind]
    if proxy_type is None:
        return value
    proxy = proxy_type.__new__(proxy_type)
    proxy._inner = value
    return proxy


_proxies: dict[type, type[BlockingProxy] | None] = {}


def _find_proxy(kind: type) -> type[BlockingProxy] | None:
    if f"{kind.__module__}.{kind.__qualname__}" not in PROXIED:
        return None
    module = import_module("recipes.sync" + kind.__module__.removeprefix("recipes"))
    return cast("type[BlockingProxy]", getattr(module, kind.__name__))


# calls


class _Call(Generic[T]):
    """One piece of work on the loop, and the thread that waits for it.

    Args:
        loop: The loop.
    """

    __slots__ = ("_done", "_error", "_loop", "_result", "functions", "task", "worked_at")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._done = threading.Lock()
        self._done.acquire()
        self.task: asyncio.Task[T] | None = None
        self.functions = 0  # of yours, which work for this call at present
        self.worked_at = 0.0  # when the last one ended
        self._result: list[T] = []
        self._error: BaseException | None = None

    def start(self, work: Coroutine[object, object, T]) -> None:
        self.task = asyncio.get_running_loop().create_task(work)
        self.task.add_done_callback(self._end)

    def execute(self, function: Callable[[], T]) -> None:
        try:
            self._result.append(function())
        except BaseException as error:
            self._error = error
        self._done.release()

    def _end(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            self._error = asyncio.CancelledError()
        elif (error := task.exception()) is not None:
            self._error = error
        else:
            self._result.append(task.result())
        self._done.release()

    def wait(self) -> None:
        """Wait for the end; a signal's handler may raise from here, as from any blocking call."""
        while not self._done.acquire(timeout=LOOP_LOOK_SECONDS):
            if self._loop.is_closed() and not self._done.acquire(blocking=False):
                raise RuntimeError("the process ends, and the recipes' loop has ended")

    def give_up(
        self, work: Coroutine[object, object, T], undo: Callable[[T], Coroutine[object, object, object]] | None
    ) -> None:
        """Cancel the work, and take back a result that came nevertheless.

        Waits while functions of yours are at work, which end by themselves, and for a moment after that.
        """
        cleaned = threading.Lock()
        cleaned.acquire()

        async def clean() -> None:
            try:
                task = self.task
                if task is None:  # interrupted before it could begin
                    work.close()
                    return
                task.cancel()
                await asyncio.wait({task})
                if undo is not None and not task.cancelled() and task.exception() is None:
                    await undo(task.result())
            finally:
                cleaned.release()

        self._loop.call_soon_threadsafe(_keep_running, clean())
        while not cleaned.acquire(timeout=CLEANUP_SECONDS):
            if not self.functions and now() - self.worked_at >= CLEANUP_SECONDS:
                return

    def outcome(self) -> T:
        if self._error is None:
            return self._result[0]
        if isinstance(self._error, StopAsyncIteration):
            raise StopIteration
        try:
            raise self._error
        finally:
            self._error = None  # its traceback refers to this frame


_served: ContextVar[_Call[Any] | None] = ContextVar("recipes_served_call", default=None)
"""The call for which a task on the loop runs."""

_running: set[asyncio.Task[None]] = set()


def _keep_running(work: Coroutine[object, object, None]) -> None:
    """Start a task that nobody waits for; on the loop."""
    task = asyncio.get_running_loop().create_task(work)
    _running.add(task)
    task.add_done_callback(_running.discard)


def run(work: Coroutine[object, object, T], undo: Callable[[T], Coroutine[object, object, object]] | None = None) -> T:
    """Run a coroutine on the background loop, and wait for its result.

    Args:
        work: The coroutine.
        undo: Takes back a result that came at the moment of an interrupt, so that nobody got it.
    """
    if on_background_thread():
        work.close()
        raise RuntimeError(
            "this would wait for itself: a condition or strategy runs on the recipes' own thread, and cannot call them"
        )
    context = copy_context()
    context.run(caller.set, blocking_caller())
    loop = background_loop()
    waiting: _Call[T] = _Call(loop)
    context.run(_served.set, waiting)
    try:
        loop.call_soon_threadsafe(waiting.start, work, context=context)
        waiting.wait()
    except BaseException:
        if not loop.is_closed():
            waiting.give_up(work, undo)
            raise
        if waiting.task is None:
            work.close()
        _end_daemon()
        raise
    return _outcome(waiting)


def call(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that does not wait, on the background loop's thread, where the recipes' objects live."""
    if on_background_thread():
        return function(*args, **kwargs)
    context = copy_context()
    context.run(caller.set, blocking_caller())
    loop = background_loop()
    waiting: _Call[T] = _Call(loop)
    try:
        loop.call_soon_threadsafe(waiting.execute, lambda: function(*args, **kwargs), context=context)
        waiting.wait()
    except RuntimeError:
        _end_daemon()
        raise
    return _outcome(waiting)


def _outcome(call: _Call[T]) -> T:
    try:
        return call.outcome()
    except BaseException:
        _end_daemon()
        raise


def _end_daemon() -> None:
    """End the calling thread if it is a daemon and the process ends: what its call came to is nobody's error then."""
    if process_ends() and threading.current_thread().daemon:
        raise SystemExit


# context managers and iterators


def enter(manager: AbstractAsyncContextManager[T]) -> T:
    """Enter an asynchronous context manager; an interrupt leaves it again."""

    async def leave(_: T) -> None:
        await manager.__aexit__(None, None, None)

    async def work() -> T:
        return await manager.__aenter__()

    return run(work(), leave)


def leave(
    manager: AbstractAsyncContextManager[object],
    kind: type[BaseException] | None,
    error: BaseException | None,
    traceback: TracebackType | None,
) -> bool:
    """Leave an asynchronous context manager; return whether it swallowed the exception.

    After an interrupt of the body, such as Ctrl-C, it does not wait for servers that are away.
    """

    async def work() -> bool:
        if kind is None or issubclass(kind, Exception):
            return bool(await manager.__aexit__(kind, error, traceback))
        with in_a_hurry():
            return bool(await manager.__aexit__(kind, error, traceback))

    return run(work())


class Within(Generic[T]):
    """A blocking context manager for what an asynchronous one gives."""

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self._manager = manager

    def __enter__(self) -> T:
        return cast(T, wrap(enter(self._manager)))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        leave(self._manager, kind, error, traceback)


def advance(items: AsyncIterator[T]) -> T:
    """Return the next item of an asynchronous iterator.

    Raises:
        StopIteration: there is none.
    """

    async def work() -> T:
        return await anext(items)

    return run(work())


class Stream(Iterator[T]):
    """A blocking iterator over an asynchronous one. Close it when you stop before its end, or drop it.

    Threads that share one take turns: each item goes to one of them.
    """

    def __init__(self, items: AsyncIterator[T]) -> None:
        self._items = items
        self._turn = asyncio.Lock()
        self._origin = Origin()

    def _is_stuck(self) -> bool:
        """Return whether a thread of the parent was reading when this process was forked: it never goes on here."""
        return self._origin.is_parent and self._turn.locked()

    def __next__(self) -> T:
        async def work() -> T:
            if self._is_stuck():
                self._origin.check("the iterator")
            if self._origin.is_parent:
                self._turn, self._origin = asyncio.Lock(), Origin()
            async with self._turn:
                return await anext(self._items)

        return cast(T, wrap(run(work())))

    def close(self) -> None:
        """End it; what it holds is given back."""
        if not self._is_stuck():
            run(_close(self._items))

    def __del__(self) -> None:
        items = getattr(self, "_items", None)
        if items is not None and not self._is_stuck():
            post(_close_soon, items)


async def _close(items: AsyncIterator[object]) -> None:
    close = getattr(items, "aclose", None)
    if close is not None:
        await close()


def _close_soon(items: AsyncIterator[object]) -> None:
    _keep_running(_close(items))


class Event:
    """Something that happens once, such as a loss: ask whether it has, or wait for it. True once it has."""

    def __init__(self, inner: asyncio.Event) -> None:
        self._inner = inner

    def is_set(self) -> bool:
        """Return whether it has happened. A signal's handler may ask, too."""
        return self._inner.is_set()

    def __bool__(self) -> bool:
        return self.is_set()

    def wait(self, timeout: float | timedelta | None = None) -> bool:
        """Wait until it happens.

        Args:
            timeout: Seconds to wait; for ever when None.

        Returns:
            Whether it has happened; False when the time passed.
        """

        async def work() -> bool:
            try:
                async with asyncio.timeout(in_seconds(timeout)):
                    return await self._inner.wait()
            except TimeoutError:
                return self._inner.is_set()

        return run(work())

    def __repr__(self) -> str:
        return f"Event(is_set={self.is_set()})"


# functions that the recipes call


class Telling:
    """A function that is told something: called on a thread, in order, whatever other functions do.

    Equal for equal functions, so that a listener can be removed.
    """

    __slots__ = ("_lane",)

    def __init__(self, function: Callable[..., object]) -> None:
        self._lane = Lane(function)

    def __call__(self, *args: object) -> None:
        self._lane.tell(tuple(wrap(argument) for argument in args))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Telling) and self._lane.function == other._lane.function

    def __hash__(self) -> int:
        return hash(self._lane.function)


def telling(function: Callable[..., object]) -> Telling:
    """Return what the recipes may call to tell something."""
    return Telling(check_plain("function", function, _NOT_ASYNC))


def answering(function: Callable[..., T]) -> Callable[..., T]:
    """Return what the recipes may ask: runs on the loop, and sees proxies."""

    def answer(*args: object) -> T:
        return ask(function, *(wrap(argument) for argument in args))

    return answer


def working(function: Callable[..., T]) -> Callable[..., Awaitable[T]]:
    """Return what the recipes may have work done by: it runs on a thread of its own, and is waited for.

    Nothing can stop a thread from outside. When the recipes cancel the work, they wait until it ends by itself; it sees
    in what it was given (``lost``, ``revoked``) that it should. Only a handler with a time limit is left behind.
    Nothing tells a handler that its drain period has ended, so its outcome counts in that case.
    """
    check_plain("function", function, _NOT_ASYNC)

    async def work(*args: object) -> T:
        loop = asyncio.get_running_loop()
        done = asyncio.Event()
        results: list[T] = []
        errors: list[BaseException] = []
        origin = called_by.get()

        def body() -> bool:
            called_by.set(origin)
            try:
                results.append(perform_blocking(function, *(wrap(argument) for argument in args)))
            except BaseException as error:
                errors.append(error)
            return not errors

        def ended() -> None:
            try:
                loop.call_soon_threadsafe(done.set)
            except RuntimeError:
                logger.debug("%r ended after the process's loop", function)

        run_on_thread(body, ended)
        served = _served.get()
        if served is not None:
            served.functions += 1
        cancelled: asyncio.CancelledError | None = None
        reminder: asyncio.TimerHandle | None = None
        while not done.is_set():
            try:
                await done.wait()
            except asyncio.CancelledError as error:
                if DRAINED in error.args and (task := asyncio.current_task()) is not None:
                    task.uncancel()
                    logger.warning("%r runs on a thread, which cannot be cancelled: waiting for its outcome", function)
                    continue
                cancelled = error
                if ABANDONED in error.args:
                    logger.warning("%r is not waited for; its thread stays until the function returns", function)
                    break
                reminder = reminder or loop.call_later(REMIND_SECONDS, logger.warning, _WAITED_FOR, function)
        if served is not None:
            served.functions -= 1
            served.worked_at = now()
        if reminder is not None:
            reminder.cancel()
        if cancelled is not None:
            raise cancelled
        if errors:
            if isinstance(errors[0], Exception):
                raise errors[0]
            # Raised here, an exit would end the loop, and with it everything that the process holds.
            raise RuntimeError(f"{function!r} raised {errors[0]!r}, which ends a thread, not the program") from errors[
                0
            ]
        return results[0]

    return work


F = TypeVar("F", bound=Callable[..., object])


def registering(register: Callable[..., object], how: Callable[[F], object]) -> Callable[[F], F]:
    """Return a decorator that registers a function, and gives it back as it is."""

    def decorate(function: F) -> F:
        call(register, how(function))
        return function

    return decorate
