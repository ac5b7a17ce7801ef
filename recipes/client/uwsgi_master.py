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
    gates: list[threading.Lock] = []

    def park() -> None:
        if os.getpid() != master or loop.is_closed():
            return
        parked, gate = threading.Lock(), threading.Lock()
        parked.acquire()
        gate.acquire()
        gates.append(gate)
        # No bytecode runs between the two calls, so the thread keeps the interpreter's lock until it sleeps.
        loop.call_soon_threadsafe(list, map(operator.methodcaller("__call__"), (parked.release, gate.acquire)))
        parked.acquire(timeout=PARK_SECONDS_MAX)

    def go_on() -> None:
        if gates:
            gates.pop().release()

    handlers = [ctypes.CFUNCTYPE(None)(function) for function in (park, go_on)]

    def forget() -> None:
        take_back(handlers[0])

    register(*handlers, None, handlers[0])  # the last argument is the name under which they are taken back
    atexit.register(forget)
    after_fork_in_child(forget)
