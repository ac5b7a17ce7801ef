"""The blocking proxies of :mod:`recipes.lock`; written by :mod:`recipes.sync.generator`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from recipes import lock as source
from recipes.sync.acquirable import Acquirable
from recipes.sync.bridge import inner_client, run
from recipes.sync.holding import Held

if TYPE_CHECKING:
    from datetime import timedelta

    from recipes._parts.body import OnLost
    from recipes.client.types import KeyValue
    from recipes.sync.client import Client
    from recipes.sync.session import Session


class HeldLock(Held):
    """A lock that is held: its fencing token, its guard for txns, and the news of its loss."""

    _inner: source.HeldLock


class Lock(Acquirable[HeldLock]):
    """A lock on a name.

    Tasks may share an object: each acquires for itself and waits for the others. A thread that has the lock must
    release it before it acquires it again, at the end of the queue, with a new token; see ``reentrant``.

    Args:
        client: The client.
        name: What is locked, below the client's namespace.
        ttl: Seconds after which others get the lock when this process dies; for a session of the lock's own.
        session: A session to hold the lock with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What a loss does to the body of ``with``: ``"cancel"`` raises, at its end,
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``held.lost``.
        owner: Text stored in the key for people who look; host and process id by default.
        timeout: Seconds that ``with`` waits for the lock, also while the servers are away. When None it waits in
            line for ever, and for the first contact with the servers as long as the client's timeout.
        reentrant: The thread that holds it may acquire it again; it is released with the outermost.

    Names form no tree: a lock "a" also waits for locks whose names begin with "a/", as with the other programs that
    speak this layout. Do not put one lock's name below another's, nor any other leased key. Keys without a lease,
    such as "a/status", are data and do not affect the lock.

    ::

        with Lock(kv, "jobs/nightly", ttl=10) as held:
            kv.txn(when=[held.guard()], then=[Put("result", "...")])
    """

    _inner: source.Lock

    def __init__(
        self,
        client: Client,
        name: str | bytes,
        *,
        ttl: int | timedelta = 10,
        session: Session | None = None,
        on_lost: OnLost = "cancel",
        owner: str | bytes | None = None,
        timeout: float | timedelta | None = None,
        reentrant: bool = False,
    ) -> None:
        self._inner = source.Lock(
            inner_client(client),
            name,
            ttl=ttl,
            session=None if session is None else session._inner,
            on_lost=on_lost,
            owner=owner,
            timeout=timeout,
            reentrant=reentrant,
        )

    @property
    def name(self) -> str:
        """What is locked, below the client's namespace."""
        return self._inner.name

    def holder(self, *, timeout: float | timedelta | None = None) -> KeyValue | None:
        """Return the key of who holds the lock now, whoever that is; its value is the owner's text, None when free."""
        return run(self._inner.holder(timeout=timeout))

    def waiters(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that wait, in the order in which they will get the lock."""
        return run(self._inner.waiters(timeout=timeout))
