"""MultiLock: transfers lock two accounts each, in either order, without deadlock.

    python -m examples.multilock

It prints::

    40 concurrent transfers completed
    balances: ada 50, bob 50
"""

from __future__ import annotations

import asyncio

from examples.running import run
from recipes import Client, MultiLock, Put


async def balance(kv: Client, name: str) -> int:
    """Return an account's balance."""
    item = await kv.get(f"examples/balances/{name}")
    return 0 if item is None else int(item.text)


async def transfer(kv: Client, source: str, target: str) -> None:
    """Move one coin while both accounts are locked."""
    async with MultiLock(
        kv, [f"examples/accounts/{source}", f"examples/accounts/{target}"], timeout=60
    ) as held:
        debited, credited = await balance(kv, source), await balance(kv, target)
        await kv.txn(
            when=held.guards(),
            then=[
                Put(f"examples/balances/{source}", str(debited - 1)),
                Put(f"examples/balances/{target}", str(credited + 1)),
            ],
        )


async def main(kv: Client) -> None:
    """Transfer in both directions concurrently."""
    for name in ("ada", "bob"):
        await kv.put(f"examples/balances/{name}", "50")
    transfers = [
        transfer(kv, *names) for names in (("ada", "bob"), ("bob", "ada")) for _ in range(20)
    ]
    await asyncio.gather(*transfers)
    print(f"{len(transfers)} concurrent transfers completed")
    print(f"balances: ada {await balance(kv, 'ada')}, bob {await balance(kv, 'bob')}")


if __name__ == "__main__":
    run(main)
