"""The blocking proxies of :mod:`recipes.idsequence`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes import idsequence as source
from recipes.sync.bridge import BlockingProxy, call, inner_client, run

if TYPE_CHECKING:
    from datetime import timedelta

    from recipes.sync.client import Client


class IdSequence(BlockingProxy):
    """Numbers from 1 on, none ever given twice, whoever asks.

    Numbers of one object grow; those of several are mixed block by block. What is left of a block when its process ends
    is never used: there are gaps.

    Args:
        client: The client.
        name: The sequence's key, below the client's namespace.
        block: How many numbers to reserve at a time; with 1 all objects' numbers are in the order of their requests.

    ::

        orders = IdSequence(kv, "ids/orders", block=100)
        order_id = orders.next()
    """

    _inner: source.IdSequence

    def __init__(self, client: Client, name: str | bytes, *, block: int = 100) -> None:
        self._inner = call(source.IdSequence, inner_client(client), name, block=block)

    @property
    def name(self) -> str:
        """The sequence's key, below the client's namespace."""
        return self._inner.name

    def next(self, *, timeout: float | timedelta | None = None) -> int:
        """Return a number that nobody else gets.

        Args:
            timeout: Deadline in seconds, if a block must be reserved; the client's default when None.

        Raises:
            OutcomeUnknownError: the answer was lost; numbers may have been skipped, none is given twice.
            ClientError: the servers refused.
        """
        return run(self._inner.next(timeout=timeout))
