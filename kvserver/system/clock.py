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
    # Windows has none of these clocks, so use `time.monotonic`. The partial hides the function from freezegun, which
    # replaces direct references to `time.monotonic`.
    return partial(time.monotonic)


# On Linux and macOS, time.monotonic() stops while the system sleeps. Linux offers CLOCK_BOOTTIME instead. On macOS,
# both CLOCK_MONOTONIC_RAW and CLOCK_MONOTONIC include sleep, but the latter can step back. On Windows, time.monotonic()
# includes sleep.
continuous_time = _select("CLOCK_BOOTTIME", "CLOCK_MONOTONIC_RAW", "CLOCK_MONOTONIC")
"""Monotonic seconds that include system sleep, for leases and for estimates of another machine's time."""

real_monotonic = _select("CLOCK_UPTIME_RAW", "CLOCK_MONOTONIC")
"""The clock behind ``time.monotonic``, which is the first of these two on macOS and the second on Linux."""
