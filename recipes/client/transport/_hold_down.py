"""A hold-down timer, which keeps a client from flapping between members that are merely busy.

A failover creates all of a client's watches again, and that work makes the next member slow. If slowness were always a
reason to leave, a fleet would keep moving after one outage, and use up a cluster that had ample capacity before. So
each reconnect starts a hold-down, during which the client stays with a member that is busy:

- A member that is *slow* keeps the client if it has recently delivered a response or an event.
- A member that *misses a ping* keeps the client only if it has recently been late and then delivered. A member that
  was punctual until it fell silent has probably failed, and is left immediately.

A closed connection, a member without a leader and an overdue lease renewal are not subject to the hold-down.
"""

from __future__ import annotations

import random
from math import inf

from kvserver.wire.client import GrpcConnection
from recipes.client.lease_clock import now
from recipes.client.retry import _doubled

HOLD_DOWN_SECONDS_MIN = 30.0
HOLD_DOWN_SECONDS_MAX = 240.0
"""Bounds of the hold-down, before jitter of up to the same length is added. It doubles if the member is still slow at
its end, because a large fleet may need longer to create its watches."""

CALM_SECONDS = 60.0
"""The hold-down is reset to its minimum if the client has stayed for this long after the end of the last one."""

BUSY_SECONDS = 5.0
"""How long a delivery shows that a member is working."""


class HoldDown:
    """Decides whether one channel stays with its current member.

    Args:
        rng: The source of jitter, without which a fleet would move in step.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._ends_at = -inf
        self._doublings = 0
        self._late_delivery_at = -inf

    def start(self) -> None:
        """Start the hold-down, after the channel has reconnected."""
        present = now()
        if present > self._ends_at + CALM_SECONDS:
            self._doublings = 0
        elif present >= self._ends_at:
            self._doublings += 1
        seconds = _doubled(HOLD_DOWN_SECONDS_MIN, self._doublings, HOLD_DOWN_SECONDS_MAX)
        self._ends_at = present + seconds * (1 + self._rng.random())
        self._late_delivery_at = -inf

    def record_late_delivery(self) -> None:
        """Record that the member has delivered something after it had kept a call waiting."""
        self._late_delivery_at = now()

    def tolerates_slowness(self, connection: GrpcConnection) -> bool:
        """Return whether to stay although a call has timed out, or another member has responded first."""
        return now() < self._ends_at and connection.seconds_since_message < BUSY_SECONDS

    def tolerates_silence(self) -> bool:
        """Return whether to stay although a ping is overdue."""
        return now() < min(self._ends_at, self._late_delivery_at + BUSY_SECONDS)
