"""The cost of reading local state: ``python -m tests.bench.reads``. Exits with 1 if a blocking read misses a target."""

from __future__ import annotations

import asyncio
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from pydantic import BaseModel

import recipes
from recipes import sync
from tests.bench.paired import Verdict, alternate, median_interval
from tests.support.processes import NodeProcess

BLOCKING_RATIO_MAX = 2.0
BUSY_RATIO_MAX = 1.25
"""A busy thread must not slow the median read. One that releases the GIL would wait for milliseconds."""

ROUNDS = 60
ROUND_SECONDS = 0.02
BATCH = 20
"""Reads per sample, so that reading the clock does not dominate it."""


class Settings(BaseModel):
    size: int = 1


def median_microseconds(read: Callable[[], object]) -> float:
    """Return the median wall-clock time of a read in one round."""
    samples: list[float] = []
    deadline = time.perf_counter() + ROUND_SECONDS
    while (began := time.perf_counter()) < deadline or not samples:
        for _ in range(BATCH):
            read()
        samples.append(time.perf_counter() - began)
    return statistics.median(samples) / BATCH * 1e6


@contextmanager
def busy_thread() -> Iterator[None]:
    """Run a thread that competes for the GIL."""
    stop = threading.Event()

    def spin() -> None:
        while not stop.is_set():
            pass

    thread = threading.Thread(target=spin)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def declare_reads(svc: Any) -> dict[str, Callable[[], object]]:
    """Return the reads to measure, by name."""
    settings = svc.config("config/shop", Settings, default=Settings())
    view = svc.discover("payments")
    return {"settings.current": lambda: settings.current, "view.pick()": view.pick}


def beside_busy_thread(read: Callable[[], object]) -> float:
    """Like :func:`median_microseconds`, while another thread competes for the GIL."""
    with busy_thread():
        return median_microseconds(read)


def compare(name: str, async_read: Callable[[], object], blocking_read: Callable[[], object]) -> bool:
    """Print the ratios of one read, and return whether their whole confidence intervals meet the targets."""
    blocking = partial(median_microseconds, blocking_read)
    checks = [
        ("blocking against async", blocking, partial(median_microseconds, async_read), BLOCKING_RATIO_MAX),
        ("beside a busy thread", partial(beside_busy_thread, blocking_read), blocking, BUSY_RATIO_MAX),
    ]
    is_met = True
    for what, subject, baseline, limit in checks:
        pairs = alternate(subject, baseline, ROUNDS)
        ratio = median_interval([ours / theirs for ours, theirs in pairs])
        verdict = ratio.at_most(limit)
        microseconds = statistics.median(ours for ours, _ in pairs)
        print(f"{name}, {what}: {microseconds:.2f} microseconds, {ratio:.2f} times; at most {limit:g}: {verdict}")
        is_met &= verdict is Verdict.MET
    return is_met


async def measure(endpoint: str) -> bool:
    """Compare the reads of two services that see ten instances."""
    async_service = recipes.Service("shop", endpoints=endpoint)
    blocking_service = sync.Service("shop", endpoints=endpoint)
    async_reads = declare_reads(async_service)
    blocking_reads = declare_reads(blocking_service)
    for number in range(10):
        await async_service.client.put(f"services/payments/{number}", {"address": f"127.0.0.1:{8000 + number}"})
    async with async_service:
        with blocking_service:
            results = [compare(name, async_reads[name], blocking_reads[name]) for name in async_reads]
    return all(results)


if __name__ == "__main__":
    with NodeProcess() as node:  # A server in this process would compete for the GIL.
        sys.exit(0 if asyncio.run(measure(node.endpoint)) else 1)
