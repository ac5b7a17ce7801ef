"""One lock that ten processes compete for: its throughput, and how long an acquisition waits."""

from __future__ import annotations

import os
import statistics
import tempfile
import time
from array import array
from functools import partial

from recipes import sync
from tests.bench.load import WARM_UP_SECONDS, LoadError
from tests.bench.workloads import rates
from tests.bench.workloads.programs import NAME, Done

ONE_LOCK = "one lock, 10 processes, held 2 ms"
P99_WAIT = f"{ONE_LOCK}: p99 wait"
PROCESSES = 10
HOLD_SECONDS = 0.002


def _compete(endpoint: str, done: Done, *, samples: str) -> None:
    """Hold the lock repeatedly. Append the start and the end of each wait to the file ``samples``."""
    kv = sync.Client(endpoint)
    file = os.open(samples, os.O_WRONLY | os.O_APPEND)
    while True:
        # The monotonic clock is system-wide, so times from different processes are comparable.
        began = time.monotonic()
        with sync.Lock(kv, NAME):
            acquired = time.monotonic()
            time.sleep(HOLD_SECONDS)
        os.write(file, array("d", (began, acquired)))
        done()


def measure(endpoint: str, seconds: float, processes: int = PROCESSES) -> dict[str, float]:
    """Return the acquisitions per second, and the 99th percentile of their waits in milliseconds.

    Raises:
        LoadError: a process ended, or too few acquisitions followed the warm-up.
    """
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as samples:
        rate = rates.Rate(ONE_LOCK, partial(_compete, samples=samples.name), processes=processes)
        per_second = rates.measure(rate, rate.program, endpoint, seconds)
        times = array("d", samples.read())
    warm = min(times[1::2]) + WARM_UP_SECONDS
    waits = [acquired - began for began, acquired in zip(times[::2], times[1::2], strict=True) if acquired >= warm]
    if len(waits) < 2:
        raise LoadError("the lock was not acquired after the warm-up")
    return {ONE_LOCK: per_second, P99_WAIT: 1000 * statistics.quantiles(waits, n=100, method="inclusive")[-1]}
