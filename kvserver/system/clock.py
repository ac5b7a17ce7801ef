"""The clock for leases and for estimates of another machine's time, which must keep counting during system sleep."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial


def _select() -> Callable[[], float]:
    # time.monotonic() stops during sleep on Linux and macOS. Linux has CLOCK_BOOTTIME for that. On macOS both other
    # clocks count sleep, but CLOCK_MONOTONIC can step back. Windows has none of them, and its clock counts sleep.
    for name in ("CLOCK_BOOTTIME", "CLOCK_MONOTONIC_RAW", "CLOCK_MONOTONIC"):
        if hasattr(time, name):
            return partial(time.clock_gettime, getattr(time, name))
    return partial(time.monotonic)


continuous_time = _select()
"""Monotonic seconds that include the time for which the machine was asleep.

It also keeps counting in tests that freeze time: freezegun replaces references to a clock function, but not a partial.
"""
