"""Hot reload: validated settings, with history and rollback.

    python -m examples.hotconfig

It prints::

    pool size 4
    pool size 4 -> 8
    rejected: pool_size: Input should be greater than or equal to 1; still 8
    rolled back, pool size 4
    rollback by ann: too many connections
    publish by ann: more load
    publish by ann: initial version
"""

from __future__ import annotations

import asyncio

from pydantic import BaseModel, Field

from examples.running import run
from recipes import Client, HotConfig


class Settings(BaseModel):
    """The application's settings."""

    pool_size: int = Field(default=4, ge=1)


async def main(kv: Client) -> None:
    """Publish a valid change, store an invalid one, and roll back."""
    key = "examples/hotconfig"
    # In production, also pass cache=, so that a process can start during an outage.
    async with HotConfig(kv, key, model=Settings, default=Settings()) as config:
        resized = asyncio.Event()

        @config.on_change("pool_size")
        def resize(old: int, new: int) -> None:
            if not resized.is_set():
                print(f"pool size {old} -> {new}")
            resized.set()

        first = await config.publish(
            Settings(), who="ann", why="initial version", expect_version=config.version
        )
        await config.wait_for(lambda _: config.version == first)
        print(f"pool size {config.current.pool_size}")

        await config.publish(Settings(pool_size=8), who="ann", why="more load")
        await resized.wait()

        await kv.put(key, '{"pool_size": 0}')  # bypasses validation
        error = await config.wait_refused()
        print(f"rejected: {error.reason}; still {config.current.pool_size}")

        back = await config.store.rollback(first, who="ann", why="too many connections")
        await config.wait_for(lambda _: config.version == back)
        print(f"rolled back, pool size {config.current.pool_size}")
        for entry in await config.store.history(limit=4):
            if entry.who:
                print(f"{entry.action} by {entry.who}: {entry.why}")


if __name__ == "__main__":
    run(main)
