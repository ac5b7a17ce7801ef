"""The blocking proxies of :mod:`recipes.session`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import session as source
from recipes.sync.bridge import Event, call, inner_client, run, telling
from recipes.sync.lifecycle import Openable

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta
    from typing import Self

    from recipes.client.clock import SessionState
    from recipes.errors import SessionLostError
    from recipes.sync.client import Client


class Session(Openable):
    """A lease that is kept alive until it is closed or lost.

    Args:
        client: The client.
        ttl: Seconds the lease outlives its last renewal; whole seconds, 2 at least.
        tied_to_loop: Renew on the application's loop instead of a thread.

    Attributes:
        lost: Set when the session is lost or closed.

    ::

        with Session(kv, ttl=10) as session:
            kv.put("workers/7", "here", lease=session)
    """

    _inner: source.Session

    def __init__(self, client: Client, *, ttl: int | timedelta = 10, tied_to_loop: bool = False) -> None:
        self._inner = call(source.Session, inner_client(client), ttl=ttl, tied_to_loop=tied_to_loop)

    @property
    def client(self) -> Client:
        """The client."""
        return cast("Client", self._wrap(self._inner.client))

    @property
    def ttl(self) -> int:
        """Seconds the lease outlives its last renewal; whole seconds, 2 at least."""
        return self._inner.ttl

    @property
    def lost(self) -> Event:
        """Set when the session is lost or closed."""
        return cast("Event", self._wrap(self._inner.lost))

    @property
    def lease_id(self) -> int:
        """The lease's id.

        Raises:
            RuntimeError: the session was not opened.
        """
        return self._inner.lease_id

    @property
    def state(self) -> SessionState:
        """The state at this moment."""
        return self._inner.state

    @property
    def remaining(self) -> float:
        """Seconds for which the session surely lives if no renewal comes; 0 when lost."""
        return self._inner.remaining

    def check(self) -> None:
        """Raise if the session is lost.

        Raises:
            SessionLostError: it is.
        """
        self._inner.check()

    def probe(self) -> None:
        """Renew at once, and so learn soon whether the lease still lives; for when something casts doubt on it."""
        call(self._inner.probe)

    def lost_error(self) -> SessionLostError:
        """Return an error that says why the session is lost."""
        return self._inner.lost_error()

    def add_listener(self, listener: Callable[[SessionState], object]) -> None:
        """Have ``listener(state)`` called at each change of state.

        It must not block; an ``def`` is run as a thread.
        """
        call(self._inner.add_listener, telling(listener))

    def remove_listener(self, listener: Callable[[SessionState], object]) -> None:
        """Stop calling a listener."""
        call(self._inner.remove_listener, telling(listener))

    def open(self, *, timeout: float | timedelta | None = None) -> Self:
        """Grant the lease and begin to keep it alive. Cancelling leaves no lease behind.

        Args:
            timeout: Seconds to try; the client's default when None.

        Raises:
            ClientError: no lease could be had.
        """
        return cast("Self", self._wrap(run(self._inner.open(timeout=timeout))))

    def close(self) -> None:
        """Revoke the lease: everything it keeps is deleted at once. May be called again; survives cancellation.

        While the servers are away this returns after the client's timeout, or soon after a cancellation. The lease is
        then revoked in the background for as long as the client is open, and ends with its ttl otherwise.
        """
        run(self._inner.close())
