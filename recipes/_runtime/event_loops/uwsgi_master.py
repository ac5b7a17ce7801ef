"""Parks the background loop while the uWSGI master forks. Only such a master imports this module.

uWSGI forks in C without reinitializing the GIL. If a thread is waiting for the GIL at that moment, the worker hangs
forever on a thread that it does not have, before any code can detect the fork. So in the uWSGI master only, atfork
handlers are registered with the C library, and the loop sleeps until the fork is over.

This requires glibc, which can unregister the handlers: they must not outlive the interpreter or the fork.
"""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import functools
import operator
import os
import threading

from recipes._runtime.event_loops.forking import after_fork_in_child
from recipes._runtime.loggers import for_recipe, get_logger

logger = for_recipe(get_logger(__name__), "client")

PARK_SECONDS_MAX = 2.0
"""How long a fork waits for the loop, which may itself be waiting for the forking thread."""


def park_during_forks(loop: asyncio.AbstractEventLoop) -> None:
    """Make the loop's thread sleep during every fork of this process."""
    libc = ctypes.CDLL(None)
    try:
        register = libc["__register_atfork"]
        take_back = libc["__cxa_finalize"]
    except AttributeError:
        logger.warning("a client is used before uWSGI forks, and workers may hang: start uWSGI with --lazy-apps")
        return
    master = os.getpid()
    # The thread sleeps on a pipe, not on a lock: from Python 3.13 a thread that waits for a lock is linked into a
    # global table from its own stack, which the child reuses. The child would crash on the dangling entry.
    gate, opener = os.pipe()
    sleep = functools.partial(os.read, gate, 1)
    wakeups: list[bytes] = []

    def park() -> None:
        if os.getpid() != master or loop.is_closed():
            return
        parked = threading.Lock()
        parked.acquire()
        wakeups.append(b".")
        # No bytecode runs between the two calls, so the thread keeps the GIL until it sleeps.
        loop.call_soon_threadsafe(list, map(operator.methodcaller("__call__"), (parked.release, sleep)))
        parked.acquire(timeout=PARK_SECONDS_MAX)

    def go_on() -> None:
        if wakeups and os.getpid() == master:
            os.write(opener, wakeups.pop())

    handlers = [ctypes.CFUNCTYPE(None)(function) for function in (park, go_on)]

    def forget() -> None:
        take_back(handlers[0])

    # The last argument is the handle with which `forget` unregisters the fork handlers.
    register(*handlers, None, handlers[0])
    atexit.register(forget)
    after_fork_in_child(forget)
