"""Distributed lock: one holder at a time, and a former holder's writes are rejected.

    python -m examples.lock

It prints::

    ada holds the lock: write accepted
    bob holds the lock: write accepted
    ada no longer holds it: write rejected
"""

from __future__ import annotations

from examples.running import run
from recipes import Client, HeldLock, Lock, Put


async def main(kv: Client) -> None:
    """Write under the lock twice, then with a stale guard."""

    async def write(held: HeldLock, value: str) -> str:
        result = await kv.txn(when=[held.guard()], then=[Put("examples/result", value)])
        return "write accepted" if result.succeeded else "write rejected"

    async with Lock(kv, "examples/lock", ttl=10, owner="ada", timeout=5) as ada:
        print("ada holds the lock:", await write(ada, "by ada"))

    async with Lock(kv, "examples/lock", ttl=10, owner="bob", timeout=5) as bob:
        print("bob holds the lock:", await write(bob, "by bob"))
        # Without the guard, this would overwrite bob's result.
        print("ada no longer holds it:", await write(ada, "by ada"))


if __name__ == "__main__":
    run(main)
