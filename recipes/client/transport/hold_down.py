"""A hold-down timer, which keeps a client from flapping between members that are merely busy.

A failover creates all of a client's watches again, and that work makes the next member slow. If slowness were always a
reason to leave, a fleet would keep moving after one outage, and use up a cluster that had ample capacity before. So
each reconnect starts a hold-down, during which the client needs better evidence to leave:

- A *timeout* says nothing about the other members, so it only starts a test read, which is hedged if it hangs.
- A member that *loses to hedged reads* is left if it keeps losing: for two seconds if it delivers nothing, and for half
  a minute or more if it delivers responses or events.
- A member that *misses a ping* keeps the client only if it has recently been late, but alive. A member that was
  punctual until it fell silent has probably failed, and is left immediately.

Hedging serves reads in the meantime, but a write or a lock's waiter would time out on a member that has failed. So once
in ten minutes, a *blocked* client leaves as quickly as without a hold-down. That rate cannot sustain a loop.

A closed connection, a member without a leader and an overdue lease renewal are not subject to the hold-down.
"""

from __future__ import annotations

import random
from math import inf

from kvserver.wire.client import GrpcConnection
from recipes.client.lease_clock import now
from recipes.client.retry import _doubled

HOLD_DOWN_SECONDS = 600.0

SLOW_SECONDS_MIN = 30.0
SLOW_SECONDS_MAX = 240.0
"""Bounds of how long a member that delivers may stay slow, before jitter of up to the same length is added. The time
doubles whenever it runs out, because a large fleet may need longer to create its watches."""

STUCK_SECONDS = 2.0
"""How long the client tolerates a slow member that sends no responses at all."""

RECOVERED_SECONDS = 15.0
"""A member that has lost to no hedged read for this long has stopped being slow."""

BUSY_SECONDS = 5.0
"""How long a sign of life shows that a member is working."""


class HoldDown:
    """Decides whether one channel stays with its current member.

    Args:
        rng: The source of jitter, without which a fleet would move in step.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._ends_at = -inf
        self._doublings = 0
        self._busy_at = -inf
        self._slow_since = -inf
        self._last_slow_at = -inf
        self._slow_seconds_max = 0.0
        self._may_leave_blocked_at = -inf

    @property
    def is_active(self) -> bool:
        """Whether the hold-down is running."""
        return now() < self._ends_at

    def start(self, *, is_busy: bool = False) -> None:
        """Start the hold-down after a reconnect. ``is_busy`` says that the member was slow to accept it."""
        if not self.is_active:
            self._doublings = 0
        self._ends_at = now() + HOLD_DOWN_SECONDS
        self._busy_at = now() if is_busy else -inf
        self._last_slow_at = -inf
        # Do not fail over from a blocked member right away, because slowness just after a reconnect is probably caused
        # by the reconnect itself.
        self._may_leave_blocked_at = max(self._may_leave_blocked_at, now() + BUSY_SECONDS)
        seconds = _doubled(SLOW_SECONDS_MIN, self._doublings, SLOW_SECONDS_MAX)
        self._slow_seconds_max = seconds * (1 + self._rng.random())

    def record_busy(self) -> None:
        """Record that the member has sent something after it had kept the client waiting."""
        self._busy_at = now()

    def tolerates_slowness(self, connection: GrpcConnection, *, is_blocked: bool = False) -> bool:
        """Record that another member has responded first, and return whether to stay nevertheless.

        Args:
            is_blocked: The client waits for something that cannot be hedged, its member delivers nothing, and the other
                member has responded promptly.
        """
        if not self.is_active:
            return False
        present = now()
        since_last = present - self._last_slow_at
        if since_last > RECOVERED_SECONDS:
            self._slow_since = present
        self._last_slow_at = present
        if is_blocked and self._slow_since >= self._may_leave_blocked_at:
            self._may_leave_blocked_at = present + HOLD_DOWN_SECONDS
            return False
        slow_seconds = present - self._slow_since
        if slow_seconds >= self._slow_seconds_max:
            self._doublings += 1
            return False
        is_delivering = connection.seconds_since_message < max(BUSY_SECONDS, since_last)
        return is_delivering or slow_seconds < STUCK_SECONDS

    def tolerates_silence(self) -> bool:
        """Return whether to stay although a ping is overdue."""
        return self.is_active and now() < self._busy_at + BUSY_SECONDS
