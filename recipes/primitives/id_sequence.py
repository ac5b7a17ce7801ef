"""Unique, increasing ids, reserved in blocks so that most need no request.

Key: ``<name>``, a :mod:`counter <recipes.primitives.counter>` with the last reserved id.
"""

from __future__ import annotations

import asyncio
from datetime import timedelta

from recipes._runtime.arguments import whole_number
from recipes._runtime.event_loops.forking import notice_fork, register_after_fork
from recipes.client.client import Client
from recipes.primitives.counter import Counter

BLOCK_MAX = 1_000_000_000
"""The maximum block size."""


class IdSequence:
    """Generates integer ids, starting at 1, that are unique across all processes.

    The ids of one object increase; those of different objects interleave by block. The unused part of a block is lost
    when its process exits, so the sequence has gaps.

    Args:
        client: The client.
        name: The sequence's key, under the client's namespace.
        block: The number of ids to reserve at a time. With 1, ids increase in request order across all objects.

    ::

        orders = IdSequence(kv, "ids/orders", block=100)
        order_id = await orders.next()
    """

    def __init__(self, client: Client, name: str | bytes, *, block: int = 100) -> None:
        self._counter = Counter(client, name)
        self.name: str = self._counter.name
        self._block = whole_number("block", block, most=BLOCK_MAX)
        self._begin()
        register_after_fork(self)

    def _begin(self) -> None:
        self._next = 1
        self._last = 0
        self._reserving = asyncio.Lock()

    def after_fork(self) -> None:
        """Discard the current block in a forked child, because it belongs to the parent."""
        self._begin()

    async def next(self, *, timeout: float | timedelta | None = None) -> int:
        """Return the next unique id.

        Args:
            timeout: Deadline in seconds for reserving a block. Defaults to the client's timeout.

        Raises:
            OutcomeUnknownError: the response was lost. Ids may be skipped, but are never repeated.
            ClientError: the server rejected the request.
        """
        notice_fork()
        if self._next > self._last:
            async with self._reserving:
                # Check again, because another task may have reserved a block while this one waited for the lock.
                if self._next > self._last:
                    last = await self._counter.add(self._block, timeout=timeout)
                    self._next, self._last = last - self._block + 1, last
        number = self._next
        self._next += 1
        return number

    def __repr__(self) -> str:
        return f"IdSequence({self.name!r}, block={self._block})"
