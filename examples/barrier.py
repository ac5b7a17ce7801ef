"""Barrier: workers block while an operator holds it, and resume when it is released.

    python -m examples.barrier

It prints::

    maintenance started
    maintenance finished
    worker resumed
    worker resumed
    worker resumed
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import Barrier, Client


async def main(kv: Client) -> None:
    """Block three workers during maintenance."""

    async def worker() -> None:
        await Barrier(kv, "examples/barrier").wait(timeout=60)
        print("worker resumed")

    maintenance = Barrier(kv, "examples/barrier")
    await maintenance.hold()
    print("maintenance started")
    workers = asyncio.gather(*(worker() for _ in range(3)))
    await asyncio.sleep(0.1)  # the maintenance
    print("maintenance finished")
    await maintenance.release()
    await workers


if __name__ == "__main__":
    run(main)
