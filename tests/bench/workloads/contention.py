"""One lock that ten processes compete for: its throughput, and how long an acquisition waits."""

from __future__ import annotations

import os
import statistics
import tempfile
import time
from array import array
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial

from recipes import sync
from tests.bench.load import WARM_UP_SECONDS, LoadError
from tests.bench.workloads import on_redis, rates
from tests.bench.workloads.programs import NAME, Done

ONE_LOCK = "one lock, 10 processes, held 2 ms"
P99_WAIT = f"{ONE_LOCK}: p99 wait"
PROCESSES = 10
HOLD_SECONDS = 0.002
SECONDS_MIN = 4.0
"""An unfair lock makes some processes wait for seconds, and only waits that end within the run are counted."""

LockFactory = Callable[[], AbstractContextManager[object]]


def recipe_locks(endpoint: str) -> LockFactory:
    """Connect to kvserver or etcd."""
    return partial(sync.Lock, sync.Client(endpoint), NAME)


def redis_locks(endpoint: str) -> LockFactory:
    """Connect to Redis."""
    from redis import Redis

    return partial(Redis.from_url(f"redis://{endpoint}").lock, NAME, timeout=on_redis.TTL_SECONDS)


def _compete(endpoint: str, done: Done, *, connect: Callable[[str], LockFactory], samples: str) -> None:
    """Hold the lock repeatedly. Append the start and the end of each wait to the file ``samples``."""
    lock = connect(endpoint)
    file = os.open(samples, os.O_WRONLY | os.O_APPEND)
    while True:
        began = time.monotonic()  # all processes share this clock
        with lock():
            acquired = time.monotonic()
            time.sleep(HOLD_SECONDS)
        os.write(file, array("d", (began, acquired)))
        done()


def measure(
    connect: Callable[[str], LockFactory], endpoint: str, seconds: float, processes: int = PROCESSES
) -> dict[str, float]:
    """Return the acquisitions per second, and the 99th percentile of their waits in milliseconds.

    Raises:
        LoadError: a process ended, or too few acquisitions followed the warm-up.
    """
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as samples:
        rate = rates.Rate(ONE_LOCK, partial(_compete, connect=connect, samples=samples.name), processes=processes)
        per_second = rates.measure(rate, rate.program, endpoint, seconds)
        times = array("d", samples.read())
    warm = min(times[1::2]) + WARM_UP_SECONDS
    waits = [acquired - began for began, acquired in zip(times[::2], times[1::2], strict=True) if acquired >= warm]
    if len(waits) < 2:
        raise LoadError("the lock was not acquired after the warm-up")
    return {ONE_LOCK: per_second, P99_WAIT: 1000 * statistics.quantiles(waits, n=100, method="inclusive")[-1]}
