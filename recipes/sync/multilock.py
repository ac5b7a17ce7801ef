"""The blocking proxies of :mod:`recipes.multilock`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from recipes import multilock as source
from recipes.sync.acquirable import Acquirable
from recipes.sync.bridge import BlockingProxy, Event, call, inner_client

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import timedelta

    from recipes._parts.body import OnLost
    from recipes.client.txn import Compare
    from recipes.errors import SessionLostError
    from recipes.sync.client import Client
    from recipes.sync.lock import HeldLock
    from recipes.sync.session import Session


class HeldLocks(BlockingProxy):
    """Locks that are held together: ``held["accounts/ada"]`` is one of them, iterating gives all, ordered by name.

    Attributes:
        session: What keeps them.
        lost: Set when any of them is lost.
    """

    _inner: source.HeldLocks

    @property
    def session(self) -> Session:
        """What keeps them."""
        return cast("Session", self._wrap(self._inner.session))

    @property
    def lost(self) -> Event:
        """Set when any of them is lost."""
        return cast("Event", self._wrap(self._inner.lost))

    def __getitem__(self, name: str | bytes) -> HeldLock:
        return cast("HeldLock", self._wrap(call(self._inner.__getitem__, name)))

    def __iter__(self) -> Iterator[HeldLock]:
        return cast("Iterator[HeldLock]", self._wrap(call(self._inner.__iter__)))

    def __len__(self) -> int:
        return call(self._inner.__len__)

    def guards(self) -> list[Compare]:
        """Return the conditions that all of them are still held, for a txn's ``when``.

        ::

            kv.txn(when=held.guards(), then=[Put("result", "...")])
        """
        return self._inner.guards()

    def check(self) -> None:
        """Raise if any is lost.

        Raises:
            SessionLostError: it is.
        """
        self._inner.check()

    def lost_error(self) -> SessionLostError:
        """Return an error that says what was lost and why."""
        return self._inner.lost_error()


class MultiLock(Acquirable[HeldLocks]):
    """Locks on several names, acquired together.

    Tasks may share an object: each acquires all locks for itself and waits for the others.

    Args:
        client: The client.
        names: What is locked, below the client's namespace; in any order.
        ttl: Seconds after which others get the locks when this process dies; for a session of its own.
        session: A session to hold the locks with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What the loss of any does to the body of ``with``: ``"cancel"`` raises, at its end,
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``held.lost``.
        owner: Text stored in the keys for people who look; host and process id by default.
        timeout: Seconds that ``with`` waits for all of them; for ever when None.

    ::

        with MultiLock(kv, ["accounts/ada", "accounts/bob"]) as held:
            kv.txn(when=held.guards(), then=[Put("balances/ada", "5"), Put("balances/bob", "7")])
    """

    _inner: source.MultiLock

    def __init__(
        self,
        client: Client,
        names: Iterable[str | bytes],
        *,
        ttl: int | timedelta = 10,
        session: Session | None = None,
        on_lost: OnLost = "cancel",
        owner: str | bytes | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        self._inner = source.MultiLock(
            inner_client(client),
            names,
            ttl=ttl,
            session=None if session is None else session._inner,
            on_lost=on_lost,
            owner=owner,
            timeout=timeout,
        )
