"""A lock for tasks, processes and machines; first come, first served.

Keys: ``<name>/<lease hex>-<unique id>``, the holder being the one created first (:mod:`recipes.locks.contender`).
Works together with ``etcdctl lock``, Go's ``concurrency.Mutex`` and the servers' lock service on the same name.

No distributed lock can exclude a holder that was paused beyond its session: put ``held.guard()`` or the
fencing token into what it writes.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from recipes._base.arguments import check_client
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.session import Session
from recipes.client.types import KeyValue
from recipes.locks.acquirable import Acquirable
from recipes.locks.contender import Contender
from recipes.locks.fencing import Held
from recipes.locks.keys import queue_prefix
from recipes.locks.leased_range import leased_keys, oldest_leased
from recipes.locks.lock_loss import OnLost


class HeldLock(Held):
    """A lock that is held: its fencing token, its guard for txns, and the news of its loss."""


class Lock(Acquirable[HeldLock]):
    """A lock on a name.

    Tasks may share an object: each acquires for itself and waits for the others. A task that has the lock must
    release it before it acquires it again, at the end of the queue, with a new token; see ``reentrant``.

    Args:
        client: The client.
        name: What is locked, below the client's namespace.
        ttl: Seconds after which others get the lock when this process dies; for a session of the lock's own.
        session: A session to hold the lock with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What a loss does to the body of ``async with``: ``"cancel"`` cancels it and raises
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``held.lost``.
        owner: Text stored in the key for people who look; host and process id by default.
        timeout: Seconds that ``async with`` waits for the lock, also while the servers are away. When None it waits in
            line for ever, and for the first contact with the servers as long as the client's timeout.
        reentrant: The task that holds it may acquire it again; it is released with the outermost.

    Names form no tree: a lock "a" also waits for locks whose names begin with "a/", as with the other programs that
    speak this layout. Do not put one lock's name below another's, nor any other leased key. Keys without a lease,
    such as "a/status", are data and do not affect the lock.

    ::

        async with Lock(kv, "jobs/nightly", ttl=10) as held:
            await kv.txn(when=[held.guard()], then=[Put("result", "...")])
    """

    _IN_USE_HINT = " (reentrant=True allows the holding task to acquire it again)"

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
        check_client(client)
        self.name = to_text(to_bytes(name))
        super().__init__(
            client,
            f"lock {self.name!r}",
            ttl=ttl,
            session=session,
            on_lost=on_lost,
            owner=owner,
            timeout=timeout,
            reentrant=reentrant,
        )
        self._prefix = queue_prefix(name)

    def _contenders(self, session: Session) -> Sequence[Contender]:
        return [Contender(self._client, self.name, session, self._owner)]

    def _hold(self, places: Sequence[Contender], session: Session) -> HeldLock:
        return HeldLock(places[0], session, what=self._what)

    async def holder(self, *, timeout: float | timedelta | None = None) -> KeyValue | None:
        """Return the key of who holds the lock now, whoever that is; its value is the owner's text, None when free."""
        return await oldest_leased(self._client, self._prefix, timeout=timeout)

    async def waiters(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that wait, in the order in which they will get the lock."""
        return (await leased_keys(self._client, self._prefix, timeout=timeout))[1:]
