"""Leases that a client keeps for its next lock, which then needs neither a grant nor a revocation.

A spare lease has no key, and serves one holder at a time. It is renewed like any other, and revoked when nobody has
taken it for :data:`IDLE_SECONDS`, or when the client is closed. Its time is kept on the lease loop, so it ends
even if the application's loop has stopped.
"""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from typing import NamedTuple

from recipes.client.background import lease_loop
from recipes.client.keepalive import KeepaliveHub, LeaseKeeper
from recipes.client.lease_clock import now

IDLE_SECONDS = 2.0
"""How long a lease waits for the next lock. Who locks less often does not notice two more requests."""

AGE_SECONDS_MAX = 30.0
"""An older lease is not kept again: a key that another process has attached to it is not to stay for ever."""


class Spare(NamedTuple):
    """A lease without a holder."""

    keeper: LeaseKeeper
    granted_at: float
    idle_since: float


class SpareLeases:
    """The spare leases of one client, by ttl; for any thread.

    Args:
        hub: What renews them.
    """

    def __init__(self, hub: KeepaliveHub) -> None:
        self._hub = hub
        self._lock = threading.Lock()
        self._by_ttl: defaultdict[int, deque[Spare]] = defaultdict(deque)
        self._sweeping = False
        self._closed = False

    def take(self, ttl: int) -> Spare | None:
        """Return the lease that was kept last, so that those beyond the need run out; None when there is none."""
        with self._lock:
            spares = self._by_ttl.get(ttl)
            return spares.pop() if spares else None

    def keep(self, ttl: int, keeper: LeaseKeeper, granted_at: float) -> bool:
        """Keep a lease that has no key; return False if the caller has to revoke it instead."""
        present = now()
        with self._lock:
            if self._closed or present - granted_at > AGE_SECONDS_MAX:
                return False
            keeper.notify = lambda _: None  # who takes it looks at its clock
            self._by_ttl[ttl].append(Spare(keeper, granted_at, present))
            if not self._sweeping:
                self._sweeping = True
                lease_loop().call_soon_threadsafe(self._sweep_later)
        return True

    def revoke(self, idle_seconds: float = 0.0) -> None:
        """Revoke, in the background, those that nobody has taken for so long."""
        with self._lock:
            limit = now() - idle_seconds
            for ttl, spares in list(self._by_ttl.items()):
                while spares and spares[0].idle_since <= limit:
                    keeper = spares.popleft().keeper
                    self._hub.remove(keeper)
                    self._hub.revoke_soon(keeper.lease_id, ttl)
                if not spares:
                    del self._by_ttl[ttl]

    def close(self) -> None:
        """Revoke all, and keep no more."""
        self._closed = True
        self.revoke()

    def _sweep_later(self) -> None:
        # Not at once: a busy client has taken the lease again by then, and each release would wake this loop anew.
        lease_loop().call_later(IDLE_SECONDS / 4, self._sweep)

    def _sweep(self) -> None:
        self.revoke(IDLE_SECONDS)
        with self._lock:
            self._sweeping = bool(self._by_ttl)
            if self._sweeping:
                self._sweep_later()
