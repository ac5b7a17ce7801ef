"""The blocking proxies of :mod:`recipes.latch`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes import latch as source
from recipes.sync.bridge import BlockingProxy, call, inner_client, run

if TYPE_CHECKING:
    from datetime import timedelta

    from recipes.sync.client import Client


class CountDownLatch(BlockingProxy):
    """A latch on a name.

    Args:
        client: The client.
        name: The latch's name, below the client's namespace.
        count: How many times it is counted down until it opens; the same for all users, who are refused otherwise.

    ::

        loaded = CountDownLatch(kv, "import/loaded", 3)
        loaded.count_down()       # each of three loaders, when it is done
        loaded.wait()             # whoever needs all of it
    """

    _inner: source.CountDownLatch

    def __init__(self, client: Client, name: str | bytes, count: int) -> None:
        self._inner = call(source.CountDownLatch, inner_client(client), name, count)

    @property
    def name(self) -> str:
        """The latch's name, below the client's namespace."""
        return self._inner.name

    @property
    def count(self) -> int:
        """How many times it is counted down until it opens; the same for all users, who are refused otherwise."""
        return self._inner.count

    def count_down(self, *, timeout: float | timedelta | None = None) -> int:
        """Count down by one, once, also when an answer is lost.

        Returns:
            How many are left; 0 when it is open.

        Raises:
            SizeConflictError: others use the latch with another count.
            OutcomeUnknownError: the deadline passed before it was known whether it counted.
        """
        return run(self._inner.count_down(timeout=timeout))

    def remaining(self, *, timeout: float | timedelta | None = None) -> int:
        """Return how many are left; 0 when it is open."""
        return run(self._inner.remaining(timeout=timeout))

    def wait(self, *, timeout: float | timedelta | None = None) -> None:
        """Wait until it is open; return at once when it is.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it was not.
        """
        run(self._inner.wait(timeout=timeout))

    def reset(self, *, timeout: float | timedelta | None = None) -> None:
        """Close it, with the whole count before it again; also the way to a different count."""
        run(self._inner.reset(timeout=timeout))
