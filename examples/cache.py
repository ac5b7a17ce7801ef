"""Cache: an in-memory copy of a key prefix, with change notifications.

    python -m examples.cache

It prints::

    the color is red
    changed: examples/cache/color is blue
    added: examples/cache/size is 5
    2 keys in memory
"""

from __future__ import annotations

from examples.running import run
from recipes import Cache, Client


async def main(kv: Client) -> None:
    """Read from the cache, then receive two changes."""
    await kv.delete("examples/cache/", prefix=True)  # reset after an earlier run
    await kv.put("examples/cache/color", "red")
    async with Cache(kv, "examples/cache") as cache, cache.changes() as changes:
        print(f"the color is {cache['examples/cache/color'].text}")
        await kv.put("examples/cache/color", "blue")
        await kv.put("examples/cache/size", "5")
        for _ in range(2):
            change = await changes.next()
            print(f"{change.kind}: {change.key} is {change.item.text}")
        print(f"{len(cache)} keys in memory")


if __name__ == "__main__":
    run(main)
