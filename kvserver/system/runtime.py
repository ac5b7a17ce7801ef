"""Injectable clock and random number generator, and interpreter tuning for server processes.

Only this module reads a clock or an entropy source. The node receives both as arguments, so that tests and the
simulation can supply their own.
"""

from __future__ import annotations

import gc
import random
import sys
import time
from typing import Protocol

from kvserver import limits
from kvserver.system.clock import continuous_time


class Clock(Protocol):
    """A monotonic clock in seconds."""

    def monotonic(self) -> float:
        """Return seconds since an arbitrary origin; the value never decreases."""


class Rng(Protocol):
    """A random number generator, such as ``random.Random``."""

    def random(self) -> float:
        """Return a float in [0, 1)."""

    def randrange(self, start: int, stop: int) -> int:
        """Return an int in [start, stop)."""

    def getrandbits(self, bits: int, /) -> int:
        """Return a non-negative int of that many random bits."""


class SystemClock:
    """The machine's monotonic clock. Leases and history age while the machine sleeps."""

    monotonic = staticmethod(continuous_time)


def clock_problem(now: float) -> str:
    """Return a message if the wall-clock time is implausible, otherwise an empty string.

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
    """Return warnings for the operator about this platform and installation."""
    import google_crc32c
    from google.protobuf.internal import api_implementation

    found = []
    if sys.platform == "win32":
        found.append("on Windows kvserver is for development and tests, not for production: a power loss may lose data")
    if google_crc32c.implementation != "c":
        found.append(
            "checksums are computed in pure Python, which slows every write and start: google-crc32c is installed "
            "without its C extension; use a Python and a system for which it has a wheel"
        )
    if api_implementation.Type() == "python":
        found.append(
            "protobuf runs in pure Python, which slows every request: use a Python and a system for which it has a "
            "binary wheel, and unset PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"
        )
    return found


def tune_interpreter() -> None:
    """Tune the interpreter for a dedicated server process. Applications that embed a node keep their own settings.

    Called before the remaining imports; :func:`freeze_heap` follows once the node is serving.

    - Young-generation GC runs rarely, since reference counting frees nearly everything. During startup, which creates
      many long-lived objects, it almost never runs.
    - The WAL thread gets the GIL soon after its write is durable, instead of waiting up to 5 ms for the event loop to
      release it. This raises throughput by 50% with 100 clients that each write one request at a time.
    """
    gc.set_threshold(limits.GC_YOUNG_OBJECTS_AT_START, 20, 1000)
    sys.setswitchinterval(limits.THREAD_SWITCH_SECONDS)


def freeze_heap() -> None:
    """Exclude the loaded code and store from cyclic garbage collection.

    The collector does not track the store's values (bytes), but it tracks their containers, and a full collection over
    millions of them blocks the event loop for a large fraction of a second.
    """
    gc.freeze()
    gc.set_threshold(limits.GC_YOUNG_OBJECTS, 20, 1000)
