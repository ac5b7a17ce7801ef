"""The threads on which functions that do work run, such as a queue's handler.

A function never waits for a thread: it gets the one that became idle last, or a new one. Starting a thread for each
function would cost the loop as much as a request does. The standard library's executor does not fit: its threads keep
the process from ending, and never end when idle.

A function inherits neither the context variables nor the locks of the one before it. What is in ``threading.local``
stays, such as a connection to a database; after a failure, which may have broken that, the thread ends.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import Context
from queue import Empty, SimpleQueue

from recipes.client.forking import after_fork_in_child
from recipes.locks.owner import this_thread

IDLE_SECONDS = 2.0
"""A thread ends after so long without work, and with it what functions left in ``threading.local``."""

_Inbox = SimpleQueue[tuple[Callable[[], bool], Callable[[], None]]]

_idle: dict[_Inbox, bool] = {}
"""The inboxes of idle threads, oldest first. Who takes one out, which is atomic, decides what its thread does next."""

after_fork_in_child(_idle.clear)


class _Shift(threading.Thread):
    """Stands for a thread, as the holder of locks, while it runs one function; is itself never started."""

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
    """Call a function on a thread that does nothing else meanwhile, with no context variable set.

    Args:
        function: Returns whether it went well, and does not raise.
        ended: Called after it, when the thread can be given the next function.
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
        if not Context().run(_Shift().perform, function):
            ended()
            return
        _idle[inbox] = True
        ended()
        del function, ended  # an idle thread keeps no item and no result alive
