"""Adapts an application's blocking functions to the callbacks that the asynchronous recipes expect.

The loop never waits for user code. Listeners run on threads, each in order and independently of the others
(:mod:`recipes.sync.callbacks`). Each handler call gets its own thread. Only inline callbacks, such as conditions, run
on the loop, and they must not call the recipes.

A custom load-balancing strategy runs on the calling thread, one call at a time. Functions that do work, such as those
of ``STM.run`` and ``Partitioner.run``, run on pooled threads. A ``threading.local`` value can therefore outlast the
call that set it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any, TypeVar

from recipes._core.blocking.blocking_call import call
from recipes._core.blocking.threads import OnThread
from recipes._runtime.callables import Adapter, call_inline, check_plain, perform_blocking
from recipes._runtime.event_loops.thread_pool import ThreadPool, callback_threads, handler_threads
from recipes.sync._proxy import wrap
from recipes.sync.callbacks import SerialExecutor

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., object])

_NOT_ASYNC = "use a plain def, or import the recipe from recipes instead of recipes.sync"


class ThreadedListener(Adapter):
    """A listener that is called on a thread, in order and independently of other listeners.

    Wrappers of equal functions compare equal, so that a listener can be removed.
    """

    __slots__ = ("_executor",)

    def __init__(self, function: Callable[..., object]) -> None:
        self.original = function
        self._executor = SerialExecutor(function)

    def __call__(self, *args: object) -> None:
        self._executor.submit(tuple(wrap(argument) for argument in args))

    def decorated(self, decorator: Callable[[Callable[..., object]], Callable[..., object]]) -> ThreadedListener:
        """Return a listener that runs the decorator on its thread, since a call of this one returns immediately."""
        return ThreadedListener(decorator(self.original))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ThreadedListener) and self.original == other.original

    def __hash__(self) -> int:
        return hash(self.original)


def as_listener(function: Callable[..., object]) -> ThreadedListener:
    """Adapt a blocking function for use as a listener."""
    return ThreadedListener(check_plain("function", function, _NOT_ASYNC))


def as_inline(function: Callable[..., T]) -> Callable[..., T]:
    """Adapt a function for use as an inline callback, which runs on the loop and receives proxies."""

    def inline(*args: object) -> T:
        return call_inline(function, *(wrap(argument) for argument in args))

    return inline


def as_handler(function: Callable[..., T], pool: ThreadPool = handler_threads) -> Callable[..., Awaitable[T]]:
    """Adapt a blocking function for use as an async handler. Each call runs on its own thread."""
    check_plain("function", function, _NOT_ASYNC)

    # The wrapper takes the function's name, because warnings about a thread name the function that it runs.
    @wraps(function, updated=())
    def on_thread(*args: object) -> T:
        return perform_blocking(function, *map(wrap, args))

    return OnThread(on_thread, original=function, pool=pool)


def as_callback(function: Callable[..., T]) -> Callable[..., Awaitable[T]]:
    """Like :func:`as_handler`, for a change callback that its recipe awaits."""
    return as_handler(function, callback_threads)


def registering(register: Callable[..., object], how: Callable[[F], object]) -> Callable[[F], F]:
    """Return a decorator that registers a function and returns it unchanged."""

    def decorate(function: F) -> F:
        call(register, how(function))
        return function

    return decorate


def decorating(method: Callable[..., Any], argument: object, how: Callable[[Any], object]) -> object:
    """Call a method that is a decorator both with and without parentheses."""
    if callable(argument):
        return registering(method, how)(argument)
    return registering(call(method, argument), how)
