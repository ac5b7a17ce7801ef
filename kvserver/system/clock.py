"""Monotonic clocks that keep counting in tests that freeze time, even if the freeze precedes this module's import."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial


def _select(*names: str) -> Callable[[], float]:
    """Return the first of these clocks that the platform has."""
    for name in names:
        if hasattr(time, name):
            return partial(time.clock_gettime, getattr(time, name))
    # Windows has none of them. freezegun replaces references to a clock function, but not a partial.
    return partial(time.monotonic)


# time.monotonic() stops during sleep on Linux and macOS. Linux has CLOCK_BOOTTIME for that. On macOS both other
# clocks count sleep, but CLOCK_MONOTONIC can step back. The clock of Windows counts sleep.
continuous_time = _select("CLOCK_BOOTTIME", "CLOCK_MONOTONIC_RAW", "CLOCK_MONOTONIC")
"""Monotonic seconds that include system sleep, for leases and for estimates of another machine's time."""

real_monotonic = _select("CLOCK_UPTIME_RAW", "CLOCK_MONOTONIC")
"""The clock behind ``time.monotonic``, which is the first of these two on macOS and the second on Linux."""
