"""Once: of three instances, one runs the migration, and all get its result.

    python -m examples.once

It prints::

    running the migration
    web-1 starts with schema v3
    web-2 starts with schema v3
    web-3 starts with schema v3
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import Client, Once


async def start(kv: Client) -> str:
    """Run the migration or wait for it, and return its result."""
    async with Once(kv, "examples-migration") as once:
        if once.mine:
            print("running the migration")
            once.set_result("schema v3")
    return once.result


async def main(kv: Client) -> None:
    """Start three instances concurrently."""
    await Once(kv, "examples-migration").reset()  # reset after an earlier run
    results = await asyncio.gather(*(start(kv) for _ in range(3)))
    for number, result in enumerate(results, 1):
        print(f"web-{number} starts with {result}")


if __name__ == "__main__":
    run(main)
