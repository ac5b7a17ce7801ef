"""The seams to time and chance, and what a process of our own sets for itself.

Nothing but this module reads a clock or an entropy source; the node gets both as arguments, so that tests and the
simulation can supply their own.
"""

from __future__ import annotations

import gc
import random
import sys
import time
from typing import Protocol

from kvserver import limits


class Clock(Protocol):
    """A monotonic clock in seconds."""

    def monotonic(self) -> float:
        """Return seconds since an arbitrary start; never goes back."""
        ...


class Rng(Protocol):
    """A source of random numbers; ``random.Random`` is one."""

    def random(self) -> float:
        """Return a float in [0, 1)."""
        ...

    def randrange(self, start: int, stop: int) -> int:
        """Return an int in [start, stop)."""
        ...

    def getrandbits(self, bits: int, /) -> int:
        """Return a non-negative int of that many random bits."""
        ...


class SystemClock:
    """The machine's monotonic clock."""

    monotonic = staticmethod(time.monotonic)


def clock_problem(now: float) -> str:
    """Return why a reading of the wall clock cannot be right; empty if it can.

    >>> clock_problem(60), clock_problem(1_800_000_000)
    ("this machine's clock says 1970-01-01; waiting until it is set", '')
    """
    if limits.WALL_CLOCK_SECONDS_MIN <= now < limits.WALL_CLOCK_SECONDS_MAX:
        return ""
    return f"this machine's clock says {time.strftime('%Y-%m-%d', time.gmtime(now))}; waiting until it is set"


def system_rng() -> Rng:
    """Return a generator seeded from the operating system."""
    return random.SystemRandom()


def platform_notices() -> list[str]:
    """Return what an operator should know of this system and this installation."""
    import google_crc32c

    found = []
    if sys.platform == "win32":
        found.append("on Windows kvserver is for development and tests, not for production: a power loss may lose data")
    if google_crc32c.implementation != "c":
        found.append(
            "checksums are computed in pure Python, which slows every write and start: google-crc32c is installed "
            "without its C extension; use a Python and a system for which it has a wheel"
        )
    return found


def tune_interpreter() -> None:
    """Set up the interpreter for a process that is nothing but a node; an embedder's settings are its own.

    Called before the rest of the program is loaded; :func:`spare_what_is_loaded` follows when the node serves.

    - The cyclic collector looks at young garbage rarely: reference counting frees nearly everything. During the start,
      which makes many objects that stay, it hardly ever does.
    - The log thread gets the interpreter soon after its write is durable, instead of waiting up to five milliseconds
      for the loop to let go of it: with 100 clients that write one request at a time, half as many more are served.
    """
    gc.set_threshold(limits.GC_YOUNG_OBJECTS_AT_START, 20, 1000)
    sys.setswitchinterval(limits.THREAD_SWITCH_SECONDS)


def spare_what_is_loaded() -> None:
    """Keep the cyclic collector from walking the code and the store.

    The store's values are bytes, which it does not track, but its containers are, and a full collection over millions
    of them holds the loop for a good part of a second.
    """
    gc.freeze()
    gc.set_threshold(limits.GC_YOUNG_OBJECTS, 20, 1000)
