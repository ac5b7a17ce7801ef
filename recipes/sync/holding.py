"""The blocking proxies of :mod:`recipes._parts.holding`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes._parts import holding as source
from recipes.sync.bridge import BlockingProxy, Event

if TYPE_CHECKING:
    from recipes.client.txn import Compare
    from recipes.errors import SessionLostError
    from recipes.sync.session import Session


class Held(BlockingProxy):
    """What is held; made by a recipe.

    Without fencing no distributed lock excludes a holder that was paused: it wakes up, believes, and writes. Put
    :meth:`guard` into the txns that write what the lock protects, or hand :attr:`fencing_token` to a store that refuses
    smaller tokens than it has seen.

    Attributes:
        session: What keeps it.
        lost: Set when it is lost: the session ended, or somebody deleted its key.
    """

    _inner: source.Held

    @property
    def session(self) -> Session:
        """What keeps it."""
        return cast("Session", self._wrap(self._inner.session))

    @property
    def lost(self) -> Event:
        """Set when it is lost: the session ended, or somebody deleted its key."""
        return cast("Event", self._wrap(self._inner.lost))

    @property
    def key(self) -> str:
        """The key, below the client's namespace."""
        return self._inner.key

    @property
    def fencing_token(self) -> int:
        """A number that grows with every holder: the create revision of the key."""
        return self._inner.fencing_token

    def guard(self) -> Compare:
        """Return the condition that this is still held; a txn with it does nothing once it is lost.

        ::

            kv.txn(when=[held.guard()], then=[Put("result", "...")])
        """
        return self._inner.guard()

    def check(self) -> None:
        """Raise if it is lost.

        Raises:
            SessionLostError: it is.
        """
        self._inner.check()

    def lost_error(self) -> SessionLostError:
        """Return an error that says what was lost and why."""
        return self._inner.lost_error()
