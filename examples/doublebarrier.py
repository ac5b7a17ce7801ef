"""Double barrier: three workers start a benchmark together, and report when all have finished.

    python -m examples.doublebarrier

It prints::

    worker ready
    worker ready
    worker ready
    worker running
    worker running
    worker running
    worker reporting
    worker reporting
    worker reporting
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import Client, DoubleBarrier


async def main(kv: Client) -> None:
    """Run three workers that take different times."""

    async def worker(seconds: float) -> None:
        print("worker ready")
        async with DoubleBarrier(kv, "examples/doublebarrier", 3, ttl=10):
            print("worker running")
            await asyncio.sleep(seconds)  # the benchmark
        print("worker reporting")

    await asyncio.gather(*(worker(seconds) for seconds in (0.1, 0.2, 0.3)))


if __name__ == "__main__":
    run(main)
