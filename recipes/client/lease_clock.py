"""The client-side lease state machine: how long the holder can rely on its lease. Sans-I/O; time is an argument.

The deadline is the *send* time of the last acknowledged renewal plus the TTL. The server's timer started no earlier, so
the holder considers the lease lost before the server can expire it. ::

    CONNECTED --(nothing acknowledged for ttl/2)--> SUSPENDED --(acknowledged)--> CONNECTED
        either --(deadline passed, or the server says the lease is gone)--> LOST, which is final

This is the only object shared between the renewing thread and its readers; a lock guards the transitions.
"""

from __future__ import annotations

import _thread
from enum import Enum

from kvserver.system.clock import continuous_time


class SessionState(Enum):
    """The state of a session, as known to the client."""

    CONNECTED = "connected"
    """The lease is alive, and a recent renewal was acknowledged."""

    SUSPENDED = "suspended"
    """A renewal is overdue. The lease is valid at least until its deadline, and may still be renewed."""

    LOST = "lost"
    """The lease is gone, or may be. This state is final."""


class EarlyLosses:
    """Tells code that relies on the deadlines of many leased keys when it has to examine those keys again.

    Attributes:
        latest: Is replaced whenever a session or a leased key of this process is lost before its deadline.
    """

    latest = object()

    @classmethod
    def report(cls) -> None:
        """Report a loss, which must be visible in its session or key already. Safe on any thread."""
        cls.latest = object()


class LeaseClock:
    """The deadline and state of one lease.

    Args:
        ttl: Seconds that the lease lives after a renewal.
        sent_at: When the grant request was sent, by :func:`now`.

    Attributes:
        grace: Seconds beyond TTL/2 before a renewal is overdue, to allow for a proxy. Does not move the deadline.
        reason: Why the lease is lost, or None if it is not known to be lost. Only the clock itself sets it.
    """

    __slots__ = ("_lock", "acknowledged_at", "grace", "reason", "ttl")

    def __init__(self, ttl: float, sent_at: float) -> None:
        self.ttl = ttl
        self.acknowledged_at = sent_at
        self.grace = 0.0
        self.reason: str | None = None
        # The lock is reentrant, because a signal handler may interrupt a reader. It is a native lock, because an
        # interrupt could leave gevent's lock held.
        self._lock = _thread.RLock()

    @property
    def deadline(self) -> float:
        """The earliest time at which the lease may expire."""
        return self.acknowledged_at + self.ttl

    @property
    def suspends_at(self) -> float:
        """The time at which a renewal becomes overdue."""
        return self.acknowledged_at + self.ttl / 2 + self.grace

    def acknowledge(self, sent_at: float, ttl: float, now: float) -> SessionState:
        """Record a renewal that the server acknowledged.

        Args:
            sent_at: When the renewal was sent.
            ttl: The TTL in the server's response.
        """
        with self._lock:
            if self._state(now) is not SessionState.LOST and sent_at >= self.acknowledged_at:
                self.acknowledged_at = sent_at
                self.ttl = ttl
            return self._state(now)

    def lose(self, reason: str) -> bool:
        """Make the lease LOST, and return whether it was not lost before."""
        with self._lock:
            if self.reason is not None:
                return False
            self.reason = reason
            EarlyLosses.report()
            return True

    def state(self, now: float) -> SessionState:
        """Return the state at ``now``, which must be monotonic. LOST is final."""
        # Handle the two cases that change no state without taking the lock. A forked child may have inherited the lock
        # in the locked state, and would then block forever.
        if self.reason is not None:
            return SessionState.LOST
        if now < self.acknowledged_at + self.ttl / 2 and self.reason is None:
            return SessionState.CONNECTED
        with self._lock:
            return self._state(now)

    def _state(self, now: float) -> SessionState:
        if self.reason is None and now >= self.deadline:
            self.reason = f"no renewal was acknowledged for {now - self.acknowledged_at:.1f} s (ttl {self.ttl:g} s)"
        if self.reason is not None:
            return SessionState.LOST
        return SessionState.CONNECTED if now < self.suspends_at else SessionState.SUSPENDED


now = continuous_time
"""The clock of all deadlines. It counts system sleep, during which a lease expires like at any other time."""
