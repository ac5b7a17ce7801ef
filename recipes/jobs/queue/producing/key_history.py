"""Uses the store's history to check whether a key ever existed, even if it has since been deleted.

A write with an unknown outcome may have been applied, and its key may already have been consumed and deleted. A watch
from an earlier revision replays that write as an event. Only a later event proves that there is no such event, so a
sentinel key is written just after the key in question. The sentinel is leased, so it is always cleaned up.
"""

from __future__ import annotations

import asyncio

from recipes.client.client import Client
from recipes.client.internals import outage_note
from recipes.client.session import Session
from recipes.errors import DeadlineExceededError

SENTINEL_TTL = 10
"""TTL of the sentinel key in seconds, in case this process dies during the check."""


async def key_existed(client: Client, key: str, *, since: int, timeout: float) -> bool:
    """Return whether a key existed at any time after revision ``since``.

    Args:
        client: The client.
        key: The key.
        since: A revision from before the key was first written.
        timeout: Deadline in seconds.

    Raises:
        CompactedError: the history after ``since`` was compacted.
        DeadlineExceededError: the check timed out.
        ClientError: a request was rejected or the cluster is unreachable.
    """
    try:
        async with asyncio.timeout(timeout):
            if await client.get(key, timeout=timeout) is not None:
                return True
            async with Session(client, ttl=SENTINEL_TTL) as session:
                last = (await client.put(f"{key}/", "", lease=session, timeout=timeout)).revision
                async with client.watch(key, range_end=f"{key}0", start_revision=since + 1, deletes=False) as events:
                    async for event in events:
                        if event.key == key or event.revision >= last:
                            return event.key == key
                raise AssertionError("a watch ends with an error or when it is closed")
    except TimeoutError as error:
        raise DeadlineExceededError(
            f"timed out after {timeout:g} s checking whether {key!r} existed{outage_note(client)}"
        ) from error
