"""Semaphore: at most two downloads at a time, across all machines.

    python -m examples.semaphore

It prints::

    downloads 1 and 2 are running
    download 3 must wait
    download 2 finished, download 3 is running
"""

from __future__ import annotations

from examples.running import run
from recipes import Client, Semaphore


async def main(kv: Client) -> None:
    """Request three permits of a semaphore that has two."""
    first, second, third = (Semaphore(kv, "examples/semaphore", 2, timeout=30) for _ in range(3))
    async with first:
        async with second:
            print("downloads 1 and 2 are running")
            if await third.try_acquire() is None:
                print("download 3 must wait")
        async with third:
            print("download 2 finished, download 3 is running")


if __name__ == "__main__":
    run(main)
