"""A pool of spare leases, so that a client's next lock needs neither a grant nor a revocation.

A spare lease has no keys and serves one holder at a time. It is renewed like any other, and revoked after
:data:`IDLE_SECONDS` without use or when the client is closed. Its timer runs on the lease loop, so it is revoked even
if the application's loop has stopped.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from itertools import starmap

from recipes.client.background import lease_loop
from recipes.client.keepalive import KeepaliveHub, LeaseKeeper
from recipes.client.lease_clock import now

IDLE_SECONDS = 2.0
"""How long a spare lease is kept. A client that locks less often does not notice two extra requests."""

AGE_SECONDS_MAX = 30.0
"""Older leases are not reused, so that a key attached by another process does not live forever."""


@dataclass(slots=True, eq=False)
class Spare:
    """A reusable lease."""

    keeper: LeaseKeeper
    granted_at: float
    idle_since: float = 0.0


class SpareLeases:
    """One client's spare leases, by TTL.

    Safe on any thread and under interrupts, without a lock: a lease moves between the pool and its holder's list in one
    atomic step, so it is always in exactly one of them.

    Args:
        hub: The hub that renews them.
    """

    def __init__(self, hub: KeepaliveHub) -> None:
        self._hub = hub
        self._by_ttl: dict[int, deque[Spare]] = {}
        self._kept_at = 0.0
        self._sweeping = False
        self._closed = False

    def take(self, ttl: int, holder: list[Spare]) -> None:
        """Move the most recently released lease, if any, to ``holder``. LIFO order lets surplus leases time out."""
        if spares := self._by_ttl.get(ttl):
            _move(spares, holder)

    def accepts(self, spare: Spare) -> bool:
        """Return whether a lease may be kept; otherwise the caller has to revoke it."""
        return not self._closed and now() - spare.granted_at <= AGE_SECONDS_MAX

    def keep(self, ttl: int, holder: list[Spare]) -> None:
        """Move a lease that has no key from ``holder`` to the pool."""
        holder[0].keeper.notify = lambda _: None  # the next holder checks its clock
        holder[0].idle_since = self._kept_at = now()
        if not self._sweeping:
            lease_loop().call_soon_threadsafe(self._start_sweeping, context=Context())
        _move(holder, self._by_ttl.setdefault(ttl, deque()))

    def revoke(self, idle_seconds: float = 0.0) -> None:
        """Revoke, in the background, the leases that have been idle for ``idle_seconds``."""
        limit = now() - idle_seconds
        for ttl, spares in self._by_ttl.copy().items():
            with suppress(IndexError):
                while spares[0].idle_since <= limit:
                    keeper = spares.popleft().keeper  # at worst a newer spare, which is just as safe to revoke
                    self._hub.remove(keeper)
                    self._hub.revoke_soon(keeper.lease_id, ttl)

    def close(self) -> None:
        """Revoke all spare leases and stop accepting new ones."""
        self._closed = True
        self.revoke()

    def _start_sweeping(self) -> None:
        if not self._sweeping:
            self._sweeping = True
            self._sweep_later()

    def _sweep_later(self) -> None:
        # Delayed: a busy client reuses the lease immediately, and each release would then wake this loop again.
        lease_loop().call_later(IDLE_SECONDS / 4, self._sweep)

    def _sweep(self) -> None:
        self.revoke(IDLE_SECONDS)
        self._sweeping = False  # first: keep() writes the time before it reads this
        if now() - self._kept_at < IDLE_SECONDS or any(self._by_ttl.copy().values()):
            self._start_sweeping()


def _move(source: list[Spare] | deque[Spare], target: list[Spare] | deque[Spare]) -> None:
    """Move the last item, if any. No bytecode runs in between, so neither can a signal handler."""
    try:
        target.extend(starmap(source.pop, [()]))
    except IndexError:
        pass  # another thread took the last one
