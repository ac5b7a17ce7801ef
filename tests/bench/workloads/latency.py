"""The latency from the start of ``Queue.put`` to the handler of an idle worker in another process."""

from __future__ import annotations

import asyncio
import statistics
import time
from multiprocessing.connection import Connection

from recipes import Client, Job, Queue
from tests.bench.load import LoadError
from tests.bench.workloads.programs import NAME, VALUE
from tests.bench.workloads.rates import PROCESSES, START_SECONDS_MAX

WAKE_UP = "from `Queue.put` to the handler of an idle worker"
QUEUE = f"{NAME}-idle"
ITEMS = 50
IDLE_SECONDS = 0.02
"""The interval between items, in which the worker acknowledges the last one and becomes idle."""


def _worker(endpoint: str, report: Connection) -> None:
    async def handle(job: Job) -> None:
        # The monotonic clock is system-wide, so the producer's process can compare this time with its own.
        report.send(time.monotonic())

    async def work() -> None:
        async with Client(endpoint) as kv:
            await Queue(kv, QUEUE).run(handle)

    asyncio.run(work())


def measure(endpoint: str, items: int = ITEMS) -> dict[str, float]:
    """Return the median latency in milliseconds.

    Raises:
        LoadError: an item was not delivered.
    """

    async def produce() -> list[float]:
        latencies = []
        async with Client(endpoint) as kv:
            queue = Queue(kv, QUEUE)
            for _ in range(1 + items):
                began = time.monotonic()
                await queue.put(VALUE)
                if not reports.poll(START_SECONDS_MAX):
                    raise LoadError(f"an item was not delivered in {START_SECONDS_MAX:.0f} s")
                latencies.append(reports.recv() - began)
                await asyncio.sleep(IDLE_SECONDS)
        # Drop the first latency, because it includes the worker's startup.
        return latencies[1:]

    reports, report = PROCESSES.Pipe(duplex=False)
    process = PROCESSES.Process(target=_worker, args=(endpoint, report), daemon=True)
    with reports, report:
        process.start()
        try:
            return {WAKE_UP: 1000 * statistics.median(asyncio.run(produce()))}
        finally:
            process.kill()
            process.join()
