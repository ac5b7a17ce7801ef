"""Read-write lock: readers share it, and a writer holds it exclusively.

    python -m examples.rwlock

It prints::

    two readers hold the lock and see version 1
    the writer must wait
    after the write, a reader sees version 2
"""

from __future__ import annotations

from examples.running import run
from recipes import Client, Put, RWLock

KEY = "examples/table"


async def version(kv: Client) -> str:
    """Return the version of the table."""
    item = await kv.get(KEY)
    return "none" if item is None else item.text


async def main(kv: Client) -> None:
    """Read with two readers, then write."""
    await kv.put(KEY, "1")
    one = RWLock(kv, "examples/rwlock", timeout=30)
    other = RWLock(kv, "examples/rwlock", timeout=30)

    async with one.read_lock(), other.read_lock():
        print(f"two readers hold the lock and see version {await version(kv)}")
        if await one.write_lock().try_acquire() is None:
            print("the writer must wait")

    async with one.write_lock() as held:
        await kv.txn(when=[held.guard()], then=[Put(KEY, "2")])

    async with other.read_lock():
        print(f"after the write, a reader sees version {await version(kv)}")


if __name__ == "__main__":
    run(main)
