"""Countdown latch: a report starts when all three tables are loaded.

    python -m examples.latch

It prints::

    users loaded, 2 remaining
    orders loaded, 1 remaining
    payments loaded, 0 remaining
    report started
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import Client, CountDownLatch


async def main(kv: Client) -> None:
    """Wait in one task, and count down in another."""
    loaded = CountDownLatch(kv, "examples/latch", 3)
    await loaded.reset()  # it may be open from an earlier run

    ready = asyncio.create_task(CountDownLatch(kv, "examples/latch", 3).wait(timeout=60))
    for table in ("users", "orders", "payments"):
        left = await loaded.count_down()
        print(f"{table} loaded, {left} remaining")
    await ready
    print("report started")


if __name__ == "__main__":
    run(main)
