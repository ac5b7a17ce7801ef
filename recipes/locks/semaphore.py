"""A semaphore: n permits for tasks, processes and machines; first come, first served.

Keys: ``<name>/permits/<lease hex>-<unique id>``, the n created first being the holders, and ``<name>/size``, the n on
which all users have to agree.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

from recipes._base.arguments import check_client, whole_number
from recipes.client.client import Client
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.session import Session
from recipes.client.types import KeyValue
from recipes.locks.acquirable import Acquirable
from recipes.locks.contender import Contender
from recipes.locks.fencing import Held
from recipes.locks.keys import PERMITS, SIZE, queue_prefix
from recipes.locks.leased_range import leased_keys
from recipes.locks.lock_loss import OnLost
from recipes.locks.wait_rules import Permits

PERMITS_MAX = 10_000
"""The most permits of one semaphore: a waiter that has slept far behind reads so many keys to find its place."""


class HeldPermit(Held):
    """A permit of a semaphore that is held."""


class Semaphore(Acquirable[HeldPermit]):
    """A semaphore on a name.

    Tasks may share an object: each acquires a permit for itself.

    Args:
        client: The client.
        name: The semaphore's name, below the client's namespace.
        permits: How many hold at a time; the same for all users, who are refused otherwise.
        ttl: Seconds after which a permit is free again when this process dies; for a session of its own.
        session: A session to hold the permit with, instead of one of its own; then ``ttl`` is the session's.
        on_lost: What a loss does to the body of ``async with``: ``"cancel"`` cancels it and raises
            :class:`~recipes.errors.SessionLostError`, ``"event"`` only sets ``held.lost``.
        owner: Text stored in the key for people who look; host and process id by default.
        timeout: Seconds that ``async with`` waits for a permit; for ever when None.

    ::

        async with Semaphore(kv, "downloads", 3, ttl=10) as permit:
            await kv.txn(when=[permit.guard()], then=[Put("result", "...")])
    """

    _WAITED_FOR = "all permits are held by {}"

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
        check_client(client)
        self.name = to_text(to_bytes(name))
        what = f"semaphore {self.name!r}"
        super().__init__(client, what, ttl=ttl, session=session, on_lost=on_lost, owner=owner, timeout=timeout)
        base = queue_prefix(name)
        self._permits_name = base + PERMITS.encode()
        self.permits = whole_number("permits", permits, most=PERMITS_MAX)
        self._turn = Permits(queue_prefix(self._permits_name), permits, base + SIZE.encode(), what)

    def _contenders(self, session: Session) -> Sequence[Contender]:
        return [Contender(self._client, self._permits_name, session, self._owner, self._turn)]

    def _hold(self, places: Sequence[Contender], session: Session) -> HeldPermit:
        return HeldPermit(places[0], session, what=f"a permit of {self._what}")

    async def holders(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that hold a permit now; their values are the owners' texts."""
        return (await self._queue(timeout))[: self.permits]

    async def waiters(self, *, timeout: float | timedelta | None = None) -> list[KeyValue]:
        """Return the keys of those that wait, in the order in which they will get a permit."""
        return (await self._queue(timeout))[self.permits :]

    async def _queue(self, timeout: float | timedelta | None) -> list[KeyValue]:
        return await leased_keys(self._client, queue_prefix(self._permits_name), timeout=timeout)
