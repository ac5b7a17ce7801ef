"""Adapts an application's blocking functions to the callbacks that the asynchronous recipes expect.

The loop never waits for user code. Listeners run on threads, each in order and independently of the others
(:class:`SerialExecutor`). Each handler call gets its own thread. Only inline callbacks, such as conditions, run on the
loop, and they must not call the recipes.

A custom load-balancing strategy runs on the calling thread, one call at a time. Functions that do work, such as those
of ``STM.run`` and ``Partitioner.run``, run on pooled threads. A ``threading.local`` value can therefore outlast the
call that set it.
"""

from __future__ import annotations

import _thread
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache, partial, wraps
from typing import Any, TypeVar

from recipes._core.blocking.blocking_call import call
from recipes._core.blocking.threads import OnThread
from recipes._runtime.callables import (
    Adapter,
    call_inline,
    check_plain,
    from_application,
    function_name,
    notifying_recipe,
    perform_blocking,
)
from recipes._runtime.event_loops.background import is_process_exiting
from recipes._runtime.event_loops.concurrency import forward_exit
from recipes._runtime.event_loops.exit_wait import call_unless_exiting
from recipes._runtime.event_loops.forking import after_fork_in_child
from recipes._runtime.event_loops.thread_pool import ThreadPool, callback_threads, handler_threads
from recipes._runtime.loggers import for_recipe, get_logger
from recipes.sync._proxy import wrap

logger = get_logger(__name__)

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., object])

_NOT_ASYNC = "use a plain def, or import the recipe from recipes instead of recipes.sync"

THREADS_MAX = 32
"""How many listeners may block before they delay others. Bounded because each thread costs memory."""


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


class SerialExecutor:
    """The pending calls of one listener, run one at a time and in order.

    An executor is queued at most once, so a listener never runs concurrently with itself. Each busy listener uses one
    pooled thread, up to :data:`THREADS_MAX`; beyond that, listeners wait for a thread.
    """

    __slots__ = ("_calls", "_logger", "_queue", "function")

    def __init__(self, function: Callable[..., object]) -> None:
        self.function = function
        self._logger = logger
        self._calls: deque[tuple[object, ...]] = deque()
        # This is set while the executor is waiting for a thread or running on one.
        self._queue: ListenerQueue | None = None

    def submit(self, args: tuple[object, ...]) -> None:
        """Queue a call with these arguments after the pending ones."""
        self._logger = for_recipe(logger, notifying_recipe.get())
        _shared_queue().submit(self, args)

    def call_next(self) -> None:
        """Run the oldest pending call."""
        try:
            perform_blocking(self.function, *self._calls.popleft())
        except BaseException as error:
            # Catch SystemExit too, because it would end only this thread and stop the listener's later calls. Do not
            # log it if the process is exiting: a call into the library then raises SystemExit to end its daemon thread,
            # which is not a failure of the listener.
            if is_process_exiting() and not isinstance(error, Exception | KeyboardInterrupt):
                return
            self._logger.error("the listener %s failed", function_name(self.function), exc_info=from_application(error))
            forward_exit(error)


class _Runner:
    """One thread's use of the queue. It keeps its executor across an interrupt: see ``start_thread``."""

    executor: SerialExecutor | None = None


class ListenerQueue:
    """The executors that wait for a thread."""

    def __init__(self) -> None:
        # This is a native lock, because gevent's lock works only within one OS thread, and an interrupt can leave it
        # held.
        self._lock = _thread.RLock()
        self._waiting: deque[SerialExecutor] = deque()
        self._runners: set[_Runner] = set()

    def submit(self, executor: SerialExecutor, args: tuple[object, ...]) -> None:
        """Add a call to an executor and schedule the executor on a thread."""
        with self._lock:
            # Add the executor to this queue if necessary. An executor that is not in the queue is either idle or
            # inherited through a fork. An inherited executor still has the parent's pending calls, so drop them.
            if executor._queue is not self:
                if len(self._runners) < THREADS_MAX:
                    runner = _Runner()
                    callback_threads.run(partial(self._drain, runner))
                    self._runners.add(runner)
                executor._queue = self
                executor._calls.clear()
                self._waiting.append(executor)
            executor._calls.append(args)

    def _drain(self, runner: _Runner) -> bool:
        """Run calls until no executor is waiting.

        Python handles no signal between two statements that call nothing, so an executor is always in one place.
        """
        # Release the lock in case this method is restarting after an interrupt. Since Python 3.14, a lock stays held if
        # an interrupt arrives just after a `with` statement has acquired it. RuntimeError means that this thread does
        # not hold the lock.
        with suppress(RuntimeError):
            self._lock.release()
        while True:
            with self._lock:
                if runner.executor is None:
                    if not self._waiting:
                        self._runners.discard(runner)
                        return True
                    runner.executor = self._waiting[0]
                    del self._waiting[0]
            self._take_turn(runner, runner.executor)

    def _take_turn(self, runner: _Runner, executor: SerialExecutor) -> None:
        if executor._calls and not call_unless_exiting(executor.call_next):
            executor._calls.clear()
        with self._lock:
            runner.executor = None
            if executor._calls:
                self._waiting.append(executor)
            else:
                executor._queue = None


@cache
def _shared_queue() -> ListenerQueue:
    return ListenerQueue()


# A forked child needs a new queue, because the threads of the old one exist only in the parent.
after_fork_in_child(_shared_queue.cache_clear)
