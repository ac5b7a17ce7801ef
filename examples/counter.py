"""Atomic counter, and unique ids that are allocated in blocks.

    python -m examples.counter

It prints::

    visits: 20
    order ids: 60 allocated, 60 unique
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import Client, Counter, IdSequence


async def main(kv: Client) -> None:
    """Increment and allocate from concurrent tasks."""
    visits = Counter(kv, "examples/visits")
    await visits.set(0)
    await asyncio.gather(*(Counter(kv, "examples/visits").add() for _ in range(20)))
    print(f"visits: {await visits.get()}")

    await kv.delete("examples/orders")
    # Each sequence reserves ten ids per write.
    shops = [IdSequence(kv, "examples/orders", block=10) for _ in range(3)]
    numbers = await asyncio.gather(*(shop.next() for shop in shops for _ in range(20)))
    print(f"order ids: {len(numbers)} allocated, {len(set(numbers))} unique")


if __name__ == "__main__":
    run(main)
