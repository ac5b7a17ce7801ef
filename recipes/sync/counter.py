"""The blocking proxies of :mod:`recipes.counter`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes import counter as source
from recipes.sync.bridge import BlockingProxy, answering, call, inner_client, run

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import timedelta

    from recipes.client.txn import Operation
    from recipes.sync.client import Client


class Counter(BlockingProxy):
    """A whole number that many change at the same time. A missing one counts as 0.

    Args:
        client: The client.
        name: The counter's key, below the client's namespace.

    ::

        visits = Counter(kv, "visits")
        visits.add()              # 1
        visits.add(10)            # 11
    """

    _inner: source.Counter

    def __init__(self, client: Client, name: str | bytes) -> None:
        self._inner = call(source.Counter, inner_client(client), name)

    @property
    def name(self) -> str:
        """The counter's key, below the client's namespace."""
        return self._inner.name

    def get(self, *, timeout: float | timedelta | None = None) -> int:
        """Return the number."""
        return run(self._inner.get(timeout=timeout))

    def add(self, delta: int = 1, *, timeout: float | timedelta | None = None) -> int:
        """Add to the number; return the sum.

        Args:
            delta: What to add; may be negative.
            timeout: Deadline in seconds; the client's default when None.

        Raises:
            OutcomeUnknownError: it may or may not have been added, and the deadline passed before that was known.
            ClientError: the servers refused; nothing was added.
        """
        return run(self._inner.add(delta, timeout=timeout))

    def set(self, value: int, *, timeout: float | timedelta | None = None) -> None:
        """Set the number, whatever it was.

        Raises:
            OutcomeUnknownError: as for :meth:`add`.
        """
        run(self._inner.set(value, timeout=timeout))

    def change(
        self,
        compute: Callable[[int | None], int],
        *,
        along: Callable[[int], Sequence[Operation]] = lambda _: (),
        timeout: float | timedelta | None = None,
    ) -> int:
        """Replace the number by what ``compute`` makes of it, once.

        Args:
            compute: Gets the present number, None when there is none; may be called several times.
            along: Returns, for the new number, what else is to be written with it.
            timeout: Deadline in seconds; the client's default when None.

        Returns:
            The new number.
        """
        return run(self._inner.change(answering(compute), along=answering(along), timeout=timeout))
