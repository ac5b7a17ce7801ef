"""The blocking proxies of :mod:`recipes.semaphore`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes import semaphore as source
from recipes.sync.acquirable import Acquirable
from recipes.sync.bridge import inner_client, run
from recipes.sync.holding import Held

if TYPE_CHECKING:
    from datetime import timedelta

    from recipes._parts.body import OnLost
    from recipes.client.types import KeyValue
    from recipes.sync.client import Client
    from recipes.sync.session import Session


class HeldPermit(Held):
    """A permit of a semaphore that is held."""

    _inner: source.HeldPermit


class Semaphore(Acquirable[HeldPermit]):
    """A semaphore on a name.

    Tasks may share an object: each acquires a permit for itself.

    Args:
        client: The client.
        name: The semaphore's name, below the client's namespace.
        permits: How many hold at a time; the same for all users, who are refused otherwise.
        ttl: Seconds after which a permit is free again when this process dies; for a session of its own.
        session: A session to hold the permit with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What a loss does to the body of ``with``: ``"cancel"`` raises, at its end,
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``held.lost``.
        owner: Text stored in the key for people who look; host and process id by default.
        timeout: Seconds that ``with`` waits for a permit; for ever when None.

    ::

        with Semaphore(kv, "downloads", 3, ttl=10) as permit:
            kv.txn(when=[permit.guard()], then=[Put("result", "...")])
    """

    _inner: source.Semaphore

    def __init__(
        self,
        client: Client,
        name: str | bytes,
        permits: int,
        *,
        ttl: int | timedelta = 10,
        session: Session | None = None,
        on_lost: OnLost = "cancel",
        owner: str | bytes | None = None,
        timeout: float | timedelta | None = None,
    ) -> None:
        self._inner = source.Semaphore(
            inner_client(client),
            name,
            permits,
            ttl=ttl,
            session=None if session is None else session._inner,
            on_lost=on_lost,
            owner=owner,
            timeout=timeout,
        )

    @property
    def name(self) -> str:
        """The semaphore's name, below the client's namespace."""
        return self._inner.name

    @property
    def permits(self) -> int:
        """How many hold at a time; the same for all users, who are refused otherwise."""
        return self._inner.permits

    def holders(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that hold a permit now; their values are the owners' texts."""
        return run(self._inner.holders(timeout=timeout))

    def waiters(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that wait, in the order in which they will get a permit."""
        return run(self._inner.waiters(timeout=timeout))
