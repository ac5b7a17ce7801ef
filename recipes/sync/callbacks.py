"""The thread pool for listeners in blocking programs: calls are ordered per listener, and listeners are independent.

A :class:`SerialExecutor` holds one listener's pending calls. It is queued at most once, so a listener never runs
concurrently with itself. The pool has one thread per busy listener, up to :data:`THREADS_MAX`; beyond that, listeners
wait for a thread.

This applies only to listeners. A handler, such as a queue's, gets its own thread, and an inline callback runs on the
background loop (:mod:`recipes.sync.bridge`).
"""

from __future__ import annotations

import _thread
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial

from recipes._base.callables import perform_blocking
from recipes._base.loggers import get_logger
from recipes.client.event_loops.concurrency import (
    forward_exit,
    is_gevent_patched,
    new_pool_wakeups,
    start_os_thread,
    start_thread,
)
from recipes.client.event_loops.forking import after_fork_in_child

logger = get_logger(__name__)

THREADS_MAX = 32
"""How many listeners may block before they delay others. Bounded because each thread costs memory."""


class SerialExecutor:
    """The pending calls of one listener, run one at a time and in order."""

    __slots__ = ("_calls", "_pool", "function")

    def __init__(self, function: Callable[..., object]) -> None:
        self.function = function
        self._calls: deque[tuple[object, ...]] = deque()
        self._pool: ListenerPool | None = None  # the pool in which this executor is queued or running

    def submit(self, args: tuple[object, ...]) -> None:
        """Queue a call with these arguments after the pending ones."""
        _shared_pool().submit(self, args)

    def call_next(self) -> None:
        """Run the oldest pending call."""
        try:
            perform_blocking(self.function, *self._calls.popleft())
        except BaseException as error:  # sys.exit() would end only this thread, and with it the listener's calls
            logger.exception("%r failed", self.function)
            forward_exit(error)


class ListenerPool:
    """A thread pool and the executors waiting for a thread."""

    def __init__(self) -> None:
        self._lock = _thread.RLock()  # native: gevent's belongs to one OS thread, and an interrupt can leave it held
        self._waiting: deque[SerialExecutor] = deque()
        self._wakeups = new_pool_wakeups()
        # After a later patch, a greenlet that waited for native wakeups would block the whole process.
        self._start_thread = start_thread if is_gevent_patched() else partial(start_os_thread, daemon=True)
        self._threads = 0
        self._free = 0  # idle threads minus waiting executors

    def submit(self, executor: SerialExecutor, args: tuple[object, ...]) -> None:
        """Add a call to an executor and schedule the executor on a thread."""
        with self._lock:
            if executor._pool is not self:  # idle, or a forked child inherited its parent's pending calls
                executor._pool = self
                executor._calls.clear()
                self._free -= 1
                if self._free < 0 and self._threads < THREADS_MAX:
                    self._threads += 1
                    self._free += 1
                    self._start_thread(partial(self._serve, []), "recipes-callbacks")
                self._waiting.append(executor)
                self._wakeups.put(None)
            executor._calls.append(args)

    def _serve(self, serving: list[SerialExecutor]) -> None:
        """Run calls forever. ``serving`` keeps this thread's executor across an interrupt: see ``start_thread``.

        Python handles no signal between two statements that call nothing, so an executor is always in one place.
        """
        # Since Python 3.14, an interrupt just after a with statement has acquired the lock leaves it held.
        with suppress(RuntimeError):  # this thread does not hold it
            self._lock.release()
        self._wakeups.put(None)  # an interrupt may have cost one
        while True:
            if not serving:
                self._wakeups.get()
            with self._lock:
                if not serving and self._waiting:
                    serving += [self._waiting[0]]
                    del self._waiting[0]
            if serving:
                self._take_turn(serving)

    def _take_turn(self, serving: list[SerialExecutor]) -> None:
        executor = serving[0]
        if executor._calls:
            executor.call_next()
        with self._lock:
            del serving[0]
            if executor._calls:
                self._waiting.append(executor)
                self._wakeups.put(None)
            else:
                executor._pool = None
                self._free += 1


@cache
def _shared_pool() -> ListenerPool:
    """Return the process's pool. It is created on first use, because gevent may patch threads after the import."""
    return ListenerPool()


after_fork_in_child(_shared_pool.cache_clear)  # the pool's threads exist only in the parent
