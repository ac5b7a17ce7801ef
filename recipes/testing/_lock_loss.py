"""Takes a lock away from its holder in this process, by deleting the holder's key."""

from __future__ import annotations

import asyncio

from recipes._runtime.arguments import TimeLimit
from recipes.client.client import Client
from recipes.locks.fencing import held_under
from recipes.locks.keys import PERMITS, queue_prefix

POLL_SECONDS = 0.01

WAIT_SECONDS = 30.0
"""How long the code under test may take to acquire the lock."""


async def lose_lock(client: Client, name: str) -> None:
    """Wait until this process holds the lock, delete the keys of all its holders, and wait until they have noticed."""
    prefix = client.namespace + queue_prefix(name)
    async with TimeLimit(WAIT_SECONDS, lambda limit: f"this process did not hold the lock {name!r} within {limit}"):
        while True:
            held = held_under(prefix) | held_under(prefix + queue_prefix(PERMITS))
            # Count only the holders whose keys existed. An earlier test may have left a holder behind whose key is in
            # another store.
            taken = [held[key] for key in held if await client.delete(key.removeprefix(client.namespace))]
            if taken:
                break
            await asyncio.sleep(POLL_SECONDS)
        # Poll, because a holder can run on any event loop.
        while any(detector.is_held() for detector in taken):  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
