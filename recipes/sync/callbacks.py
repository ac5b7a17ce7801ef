"""The thread pool for listeners in blocking programs: calls are ordered per listener, and listeners are independent.

A :class:`SerialExecutor` holds one listener's pending calls. It is queued at most once, so a listener never runs
concurrently with itself. The pool has one thread per busy listener, up to :data:`THREADS_MAX`; beyond that, listeners
wait for a thread.

This applies only to listeners. A handler, such as a queue's, gets its own thread, and an inline callback runs on the
background loop (:mod:`recipes.sync.bridge`).
"""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context
from functools import cache

from recipes._base.callables import perform_blocking
from recipes._base.loggers import get_logger
from recipes.client.concurrency import dispatch, new_queue
from recipes.client.forking import after_fork_in_child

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
        dispatch(_submit, self, args)

    def call_next(self) -> None:
        """Run the oldest pending call."""
        try:
            perform_blocking(self.function, *self._calls.popleft())
        except BaseException:  # sys.exit() would end only this thread, and the listener would never be called again
            logger.exception("%r failed", self.function)


class ListenerPool:
    """A thread pool and the executors waiting for a thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._executors: queue.SimpleQueue[SerialExecutor] = new_queue()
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
                    thread = threading.Thread(target=self._serve, name="recipes-callbacks", daemon=True)
                    Context().run(thread.start)  # since Python 3.14, threads may inherit the context
                self._executors.put(executor)
            executor._calls.append(args)

    def _serve(self) -> None:
        while True:
            executor = self._executors.get()
            executor.call_next()
            with self._lock:
                if executor._calls:
                    self._executors.put(executor)
                else:
                    executor._pool = None
                    self._free += 1


@cache
def _shared_pool() -> ListenerPool:
    """Return the process's pool. It is created on first use, because gevent may patch threads after the import."""
    return ListenerPool()


def _submit(executor: SerialExecutor, args: tuple[object, ...]) -> None:
    _shared_pool().submit(executor, args)


after_fork_in_child(_shared_pool.cache_clear)  # the pool's threads exist only in the parent
