"""The thread pool for blocking handlers, such as a queue's.

A handler never waits for a thread: it gets the most recently idle one, or a new one. Starting a thread per call would
cost the loop as much as a request. ``ThreadPoolExecutor`` is unsuitable because its threads block process exit and
never time out when idle.

A handler inherits neither the context variables nor the locks of the previous one. ``threading.local`` state, such as a
database connection, is kept. After a failure, which may have broken that state, the thread exits.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import Context
from queue import Empty, SimpleQueue

from recipes.client.forking import after_fork_in_child
from recipes.locks.owner import this_thread

IDLE_SECONDS = 2.0
"""A thread exits after this much idle time, which also frees its ``threading.local`` state."""

_Inbox = SimpleQueue[tuple[Callable[[], bool], Callable[[], None]]]

_idle: dict[_Inbox, bool] = {}
"""The inboxes of idle threads, oldest first. Removing one is atomic and gives the remover control of its thread."""

after_fork_in_child(_idle.clear)


class _CallOwner(threading.Thread):
    """A placeholder thread that owns the locks acquired during one call. It is never started."""

    def __init__(self) -> None:
        super().__init__(name="recipes-work")
        self.thread: threading.Thread | None = threading.current_thread()

    def is_alive(self) -> bool:
        return self.thread is not None

    def perform(self, function: Callable[[], bool]) -> bool:
        this_thread.stand_in = self
        try:
            return function()
        finally:
            self.thread = this_thread.stand_in = None


def run_on_thread(function: Callable[[], bool], ended: Callable[[], None]) -> None:
    """Call a function on a dedicated thread, in an empty context.

    Args:
        function: Returns whether it succeeded. Must not raise.
        ended: Called afterwards, once the thread can accept the next function.
    """
    try:
        inbox, _ = _idle.popitem()
    except KeyError:
        inbox = SimpleQueue()
        threading.Thread(target=_serve, args=(inbox,), name="recipes-work", daemon=True).start()
    inbox.put((function, ended))


def _serve(inbox: _Inbox) -> None:
    while True:
        try:
            function, ended = inbox.get(timeout=IDLE_SECONDS)
        except Empty:
            if _idle.pop(inbox, False):
                return
            continue
        if not Context().run(_CallOwner().perform, function):
            ended()
            return
        _idle[inbox] = True
        ended()
        del function, ended  # an idle thread keeps no item and no result alive
