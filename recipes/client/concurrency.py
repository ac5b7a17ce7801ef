"""How the library's loops meet the application's threads, or its greenlets if it uses gevent.

gevent is detected on each use, because a process may be patched after the import.
"""

from __future__ import annotations

import _thread
import queue
import sys
from collections.abc import Callable
from typing import Any, Protocol, TypeVarTuple, cast

Args = TypeVarTuple("Args")


class Latch(Protocol):
    """A one-shot signal from any thread to one waiter."""

    def acquire(self, *, timeout: float) -> bool:
        """Wait for the signal, and return whether it came in time."""
        ...

    def release(self) -> None:
        """Send the signal."""
        ...


def uses_gevent() -> bool:
    """Return whether gevent has patched any part of the standard library."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_anything_patched()


def is_gevent_patched() -> bool:
    """Return whether gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def in_gevent_hub() -> bool:
    """Return whether the caller runs in gevent's hub, as a signal handler may. No greenlet runs until it returns."""
    return uses_gevent() and isinstance(sys.modules["gevent"].getcurrent(), sys.modules["gevent.hub"].Hub)


def new_latch() -> Latch:
    """Return a latch for which the calling thread or greenlet can wait."""
    if uses_gevent():
        from recipes.client.gevent_loops import GreenletLatch

        return GreenletLatch()
    lock = _thread.allocate_lock()
    lock.acquire()
    return lock


def new_queue() -> queue.SimpleQueue[Any]:
    """Return a queue between the application's threads, which is cooperative if they are greenlets."""
    if is_gevent_patched():
        from gevent.queue import SimpleQueue  # the standard one is not patched with queue=False

        return cast("queue.SimpleQueue[Any]", SimpleQueue())
    return queue.SimpleQueue()


def dispatch(function: Callable[[*Args], object], *args: *Args) -> None:
    """Call a function that starts or wakes a thread for application code. Calls run in order.

    Under gevent such a thread is a greenlet, so the call is made later, on the application's OS thread.
    """
    if is_gevent_patched():
        from recipes.client.gevent_loops import dispatcher

        dispatcher.submit(lambda: function(*args))
    else:
        function(*args)
