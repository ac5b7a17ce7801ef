"""Holding the background loop still while the master of uWSGI forks.

uWSGI forks in C, and does not have Python make the interpreter's lock anew. If a thread is asking for that lock at the
moment, the worker waits for ever for a thread that it does not have, before any code could notice the fork. So in that
master, and nowhere else, the C library is asked to tell of each fork, and the loop sleeps until it is over.

This needs glibc, whose handlers can be taken back: they must outlive neither the interpreter nor the fork.
"""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import functools
import logging
import operator
import os
import threading

from recipes.client.forking import after_fork_in_child

logger = logging.getLogger(__name__)

PARK_SECONDS_MAX = 2.0
"""How long a fork waits for the loop, which may itself wait for the thread that forks."""


def park_during_forks(loop: asyncio.AbstractEventLoop) -> None:
    """Have the loop's thread sleep during every fork of this process."""
    libc = ctypes.CDLL(None)
    try:
        register, take_back = libc["__register_atfork"], libc["__cxa_finalize"]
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
        # No bytecode runs between the two calls, so the thread keeps the interpreter's lock until it sleeps.
        loop.call_soon_threadsafe(list, map(operator.methodcaller("__call__"), (parked.release, sleep)))
        parked.acquire(timeout=PARK_SECONDS_MAX)

    def go_on() -> None:
        if wakeups and os.getpid() == master:
            os.write(opener, wakeups.pop())

    handlers = [ctypes.CFUNCTYPE(None)(function) for function in (park, go_on)]

    def forget() -> None:
        take_back(handlers[0])

    register(*handlers, None, handlers[0])  # the last argument is the name under which they are taken back
    atexit.register(forget)
    after_fork_in_child(forget)
