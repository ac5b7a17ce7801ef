"""The threads on which callbacks of blocking programs run: in order for one function, and none waits for another.

A :class:`Lane` holds what one function is still to be told. A lane that has something stands in the queue once, so a
function is never called twice at a time. There are as many threads as functions that are busy, up to
:data:`THREADS_MAX`; beyond that, lanes wait for a thread.

This holds for functions that are told something. A function that does work, such as a queue's handler, gets a thread of
its own; one that answers a question runs on the background loop (:mod:`recipes.sync.bridge`).
"""

from __future__ import annotations

import logging
import queue
import threading
from collections import deque
from collections.abc import Callable

from recipes._base.callables import perform_blocking
from recipes.client.forking import after_fork_in_child

logger = logging.getLogger(__name__)

THREADS_MAX = 32
"""So many functions may hang before they hold up others: a thread costs some memory, and functions may be many."""


class Lane:
    """What one function is to be told.

    Args:
        function: The function.
    """

    __slots__ = ("_calls", "_tellers", "function")

    def __init__(self, function: Callable[..., object]) -> None:
        self.function = function
        self._calls: deque[tuple[object, ...]] = deque()
        self._tellers: Tellers | None = None  # in whose queue the lane stands, or whose thread it has

    def tell(self, args: tuple[object, ...]) -> None:
        """Have the function called with these arguments, after what it is to be told already."""
        _tellers.tell(self, args)

    def call_next(self) -> None:
        """Call the function once."""
        try:
            perform_blocking(self.function, *self._calls.popleft())
        except BaseException:  # sys.exit() would end only this thread, and the function would never be told again
            logger.exception("%r failed", self.function)


class Tellers:
    """Threads, and the lanes that wait for one."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lanes: queue.SimpleQueue[Lane] = queue.SimpleQueue()
        self._threads = 0
        self._free = 0  # threads without a lane, less the lanes without a thread

    def tell(self, lane: Lane, args: tuple[object, ...]) -> None:
        """Add a call to a lane, and see that it gets a thread."""
        with self._lock:
            if lane._tellers is not self:  # it is idle, or a forked child inherited what its parent has to tell
                lane._tellers = self
                lane._calls.clear()
                self._free -= 1
                if self._free < 0 and self._threads < THREADS_MAX:
                    self._threads += 1
                    self._free += 1
                    threading.Thread(target=self._serve, name="recipes-callbacks", daemon=True).start()
                self._lanes.put(lane)
            lane._calls.append(args)

    def _serve(self) -> None:
        while True:
            lane = self._lanes.get()
            lane.call_next()
            with self._lock:
                if lane._calls:
                    self._lanes.put(lane)
                else:
                    lane._tellers = None
                    self._free += 1


_tellers = Tellers()


def _after_fork() -> None:
    """The threads are the parent's."""
    global _tellers
    _tellers = Tellers()


after_fork_in_child(_after_fork)
