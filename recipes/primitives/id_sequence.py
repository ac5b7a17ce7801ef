"""Unique numbers that grow, handed out from blocks: most of them cost no request.

Key: ``<name>``, the last number that was given to anybody, a :mod:`counter <recipes.primitives.counter>`.
"""

from __future__ import annotations

import asyncio
from datetime import timedelta

from recipes._base.arguments import whole_number
from recipes.client.client import Client
from recipes.client.forking import notice_fork, tell_after_fork
from recipes.primitives.counter import Counter

BLOCK_MAX = 1_000_000_000
"""The most numbers of a block."""


class IdSequence:
    """Numbers from 1 on, none ever given twice, whoever asks.

    Numbers of one object grow; those of several are mixed block by block. What is left of a block when its process ends
    is never used: there are gaps.

    Args:
        client: The client.
        name: The sequence's key, below the client's namespace.
        block: How many numbers to reserve at a time; with 1 all objects' numbers are in the order of their requests.

    ::

        orders = IdSequence(kv, "ids/orders", block=100)
        order_id = await orders.next()
    """

    def __init__(self, client: Client, name: str | bytes, *, block: int = 100) -> None:
        self._counter = Counter(client, name)
        self.name: str = self._counter.name
        self._block = whole_number("block", block, most=BLOCK_MAX)
        self._begin()
        tell_after_fork(self)

    def _begin(self) -> None:
        self._next = 1
        self._last = 0
        self._reserving = asyncio.Lock()

    def after_fork(self) -> None:
        """Reserve a block of its own in a forked child: the present one is the parent's."""
        self._begin()

    async def next(self, *, timeout: float | timedelta | None = None) -> int:
        """Return a number that nobody else gets.

        Args:
            timeout: Deadline in seconds, if a block must be reserved; the client's default when None.

        Raises:
            OutcomeUnknownError: the answer was lost; numbers may have been skipped, none is given twice.
            ClientError: the servers refused.
        """
        notice_fork()
        if self._next > self._last:
            async with self._reserving:
                if self._next > self._last:  # still, after waiting for another task's reservation
                    last = await self._counter.add(self._block, timeout=timeout)
                    self._next, self._last = last - self._block + 1, last
        number = self._next
        self._next += 1
        return number

    def __repr__(self) -> str:
        return f"IdSequence({self.name!r}, block={self._block})"
