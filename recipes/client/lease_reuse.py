"""A pool of spare leases, so that a client's next lock needs neither a grant nor a revocation.

A spare lease has no keys and serves one holder at a time. It is renewed like any other, and revoked after
:data:`IDLE_SECONDS` without use or when the client is closed. Its timer runs on the lease loop, so it is revoked even
if the application's loop has stopped.
"""

from __future__ import annotations

import _thread
from collections import defaultdict, deque
from contextvars import Context
from dataclasses import dataclass

from recipes._runtime.event_loops.background import is_process_exiting, lease_loop
from recipes.client.lease_clock import now
from recipes.client.transport.keepalive import KeepaliveHub, LeaseKeeper

IDLE_SECONDS = 2.0
"""How long a spare lease is kept. A client that locks less often does not notice two extra requests."""

AGE_SECONDS_MAX = 30.0
"""Older leases are not reused, so that a key attached by another process does not live forever."""


@dataclass(slots=True)
class Spare:
    """A lease without a holder."""

    keeper: LeaseKeeper
    granted_at: float
    idle_since: float


class SpareLeases:
    """One client's spare leases, by TTL. Thread-safe.

    Args:
        hub: The hub that renews them.
    """

    def __init__(self, hub: KeepaliveHub) -> None:
        self._hub = hub
        # This is a native lock, because gevent's lock may not wake a waiter on another OS thread.
        self._lock = _thread.RLock()
        self._by_ttl: defaultdict[int, deque[Spare]] = defaultdict(deque)
        self._sweeping = False
        self._closed = False

    def take(self, ttl: int) -> Spare | None:
        """Return the most recently released lease, or None. LIFO order lets surplus leases time out."""
        with self._lock:
            spares = self._by_ttl.get(ttl)
            return spares.pop() if spares else None

    def keep(self, ttl: int, keeper: LeaseKeeper, granted_at: float) -> bool:
        """Keep a lease that has no key; return False if the caller has to revoke it instead."""
        present = now()
        with self._lock:
            if self._closed or present - granted_at > AGE_SECONDS_MAX:
                return False
            # Do not keep the lease at process exit. The lease loop stops then, so no sweep would ever revoke it.
            if not self._sweeping and is_process_exiting():
                return False
            # A spare lease has no session to notify. Its next holder checks the lease's clock instead.
            keeper.notify = lambda _: None
            self._by_ttl[ttl].append(Spare(keeper, granted_at, present))
            if not self._sweeping:
                self._sweeping = True
                lease_loop().call_soon_threadsafe(self._sweep_later, context=Context())
        return True

    def revoke(self, idle_seconds: float = 0.0) -> None:
        """Revoke, in the background, the leases that have been idle for ``idle_seconds``."""
        with self._lock:
            self._revoke_idle_since(now() - idle_seconds)

    def _revoke_idle_since(self, limit: float) -> None:
        # This loop has a function of its own, because on Python 3.13 an interrupt at a loop's backward jump bypasses a
        # `with` block in the same function.
        for ttl, spares in list(self._by_ttl.items()):
            while spares and spares[0].idle_since <= limit:
                keeper = spares.popleft().keeper
                self._hub.remove(keeper)
                self._hub.revoke_soon(keeper.lease_id, ttl)
            if not spares:
                del self._by_ttl[ttl]

    def close(self) -> None:
        """Revoke all spare leases and stop accepting new ones."""
        self._closed = True
        self.revoke()

    def _sweep_later(self) -> None:
        # The sweep is delayed, because a busy client reuses the lease immediately. An immediate sweep would find
        # nothing, and each release would wake this loop again.
        lease_loop().call_later(IDLE_SECONDS / 4, self._sweep)

    def _sweep(self) -> None:
        self.revoke(IDLE_SECONDS)
        with self._lock:
            self._sweeping = bool(self._by_ttl)
            if self._sweeping:
                self._sweep_later()
