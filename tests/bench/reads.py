"""The cost of reading local state: ``python -m tests.bench.reads``. Exits with 1 if a blocking read misses a target."""

from __future__ import annotations

import asyncio
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from pydantic import BaseModel

import recipes
from recipes import sync
from recipes.testing import EmbeddedNode

BLOCKING_RATIO_MAX = 2.0
BUSY_RATIO_MAX = 1.25
"""A busy thread must not slow the median read; this much is noise."""

ROUNDS = 7
ROUND_SECONDS = 0.1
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


def compare(name: str, async_read: Callable[[], object], blocking_read: Callable[[], object]) -> bool:
    """Print the fastest rounds of one read, and return whether it meets the targets."""
    rounds = []
    for _ in range(ROUNDS):
        idle = (median_microseconds(async_read), median_microseconds(blocking_read))
        with busy_thread():
            rounds.append((*idle, median_microseconds(blocking_read)))
    base, blocking, busy = map(min, zip(*rounds, strict=True))
    print(
        f"{name}: async {base:.2f} microseconds; blocking {blocking:.2f} ({blocking / base:.2f} times, "
        f"target: {BLOCKING_RATIO_MAX:g}); beside a busy thread {busy:.2f} ({busy / blocking:.2f} times)"
    )
    return blocking <= base * BLOCKING_RATIO_MAX and busy <= blocking * BUSY_RATIO_MAX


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
    with EmbeddedNode() as node:
        sys.exit(0 if asyncio.run(measure(node.endpoint)) else 1)
