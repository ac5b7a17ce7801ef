"""Whether a key has ever existed, even if it has been deleted since: the store's history tells.

A write whose outcome is unknown may have been carried out, and what it wrote may have been used up and deleted since.
The key's history tells: a watch from a revision before the write gets the write as an event. That there is no such
event shows only when a later event arrives. So a key just behind the one in question is written to cause a later event;
that key is leased, so that it goes away in any case.
"""

from __future__ import annotations

import asyncio

from recipes.client.client import Client
from recipes.client.session import Session
from recipes.errors import DeadlineExceededError

ASKING_TTL = 10
"""Seconds after which the key behind is gone if this process dies while asking."""


async def was_there(client: Client, key: str, *, since: int, timeout: float) -> bool:
    """Return whether a key was there at any moment after revision ``since``.

    Args:
        client: The client.
        key: The key.
        since: A revision from before the key was first written.
        timeout: Seconds to try.

    Raises:
        CompactedError: the history since then was compacted.
        DeadlineExceededError: the servers did not tell in time.
        ClientError: they refused, or could not be reached.
    """
    try:
        async with asyncio.timeout(timeout):
            if await client.get(key, timeout=timeout) is not None:
                return True
            async with Session(client, ttl=ASKING_TTL) as session:
                last = (await client.put(f"{key}/", "", lease=session, timeout=timeout)).revision
                async with client.watch(key, range_end=f"{key}0", start_revision=since + 1, deletes=False) as events:
                    async for event in events:
                        if event.key == key or event.revision >= last:
                            return event.key == key
                raise AssertionError("a watch ends with an error or when it is closed")
    except TimeoutError as error:
        raise DeadlineExceededError(f"the servers did not tell in {timeout:g} s whether {key!r} was there") from error
