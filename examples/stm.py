"""Software transactional memory: a function runs atomically, and is retried on conflict.

    python -m examples.stm

It prints::

    10 of 15 purchases succeeded
    0 left, 10 sold
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import STM, Client, Transaction


async def buy(tx: Transaction) -> bool:
    """Sell one item, if any is in stock."""
    stock, sold = int(await tx.get("examples/stock") or 0), int(await tx.get("examples/sold") or 0)
    if stock == 0:
        return False
    tx.put("examples/stock", str(stock - 1))
    tx.put("examples/sold", str(sold + 1))
    return True


async def main(kv: Client) -> None:
    """Run fifteen concurrent purchases against a stock of ten."""
    await kv.put("examples/stock", "10")
    await kv.put("examples/sold", "0")
    bought = await asyncio.gather(*(STM(kv).run(buy, timeout=60) for _ in range(15)))
    print(f"{sum(bought)} of {len(bought)} purchases succeeded")
    left, sold = await kv.get("examples/stock"), await kv.get("examples/sold")
    assert left is not None
    assert sold is not None
    print(f"{left.text} left, {sold.text} sold")


if __name__ == "__main__":
    run(main)
