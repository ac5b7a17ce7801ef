"""The blocking proxies of :mod:`recipes.barrier`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes import barrier as source
from recipes.sync.bridge import BlockingProxy, call, inner_client, run

if TYPE_CHECKING:
    from datetime import timedelta

    from recipes.client.types import LeaseLike
    from recipes.sync.client import Client


class Barrier(BlockingProxy):
    """A barrier on a name.

    Args:
        client: The client.
        name: The barrier's key, below the client's namespace.

    ::

        maintenance = Barrier(kv, "maintenance")
        maintenance.hold()        # an operator
        maintenance.wait()        # workers, before each job; returns after maintenance.release()
    """

    _inner: source.Barrier

    def __init__(self, client: Client, name: str | bytes) -> None:
        self._inner = call(source.Barrier, inner_client(client), name)

    @property
    def name(self) -> str:
        """The barrier's key, below the client's namespace."""
        return self._inner.name

    def hold(self, *, lease: LeaseLike | None = None, timeout: float | timedelta | None = None) -> bool:
        """Put the barrier up.

        Args:
            lease: What it hangs on, as a rule a session: it falls when its holder dies. It stays up until
                :meth:`release` when None.
            timeout: Deadline in seconds; the client's default when None.

        Returns:
            Whether it was down before; somebody else holds it when False.

        Raises:
            OutcomeUnknownError: the answer was lost; :meth:`is_held` tells.
        """
        return run(self._inner.hold(lease=lease, timeout=timeout))

    def release(self, *, timeout: float | timedelta | None = None) -> bool:
        """Take the barrier down, whoever put it up: everybody who waits goes on.

        Returns:
            Whether it was up.

        Raises:
            OutcomeUnknownError: the answer was lost; :meth:`is_held` tells.
        """
        return run(self._inner.release(timeout=timeout))

    def is_held(self, *, timeout: float | timedelta | None = None) -> bool:
        """Return whether the barrier is up."""
        return run(self._inner.is_held(timeout=timeout))

    def wait(self, *, timeout: float | timedelta | None = None) -> None:
        """Wait until the barrier is down; return at once when it is.

        Args:
            timeout: Seconds to wait; for ever when None.

        Raises:
            TimeoutError: it was still up.
        """
        run(self._inner.wait(timeout=timeout))
