"""Waiting until a condition in the store holds: look, and if it does not hold, wait for a change and look again."""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import TypeVar

from recipes._base.arguments import TimeLimit
from recipes.client.client import Client
from recipes.client.retry import Retry, is_outage
from recipes.errors import CompactedError

logger = logging.getLogger("recipes._parts.wait_until")

T = TypeVar("T")

LOOK_SECONDS = 10.0
"""How long a waiter trusts a silent watch before it polls with one read. Renewing its lease costs more."""


async def wait_until(
    client: Client,
    look: Callable[[], Awaitable[tuple[T | None, bytes, int]]],
    *,
    puts: bool = False,
    deletes: bool = False,
    timeout: float | timedelta | None,
    what: str,
) -> T:
    """Wait until ``look()`` finds what it looks for. Outages are waited out.

    Args:
        client: The client.
        look: Reads, and returns what it found, or None and the key whose next change is a reason to look again; and
            the revision of the reading.
        puts: Whether writes of that key are such a change.
        deletes: Whether deletions are.
        timeout: Seconds to wait; for ever when None.
        what: What is the case for as long as it has to wait, for the message.

    Raises:
        TimeoutError: ``look()`` found nothing in time.
        ClientError: the servers refused.
    """
    async with TimeLimit(timeout, lambda time: f"{what} after {time}"):
        retry = Retry(logger, f"waiting, {what}", on=is_outage)
        while True:
            found, key, revision = await retry.call(look)
            retry.reset()
            if found is not None:
                return found
            async with client.watch(key, start_revision=revision + 1, puts=puts, deletes=deletes) as events:
                try:
                    await events.next(LOOK_SECONDS * random.uniform(0.5, 1))
                except (CompactedError, TimeoutError):
                    pass  # reasons to look too
