"""The warning that a client logs once in each outage, so that a long wait for an unreachable store is not silent."""

from __future__ import annotations

import math

from recipes._base.loggers import get_logger

logger = get_logger("recipes.client.channel")

OUTAGE_SECONDS = 10.0
"""How long attempts to connect must fail before the warning is logged. A failover or a restart takes less time."""

IDLE_SECONDS = 5.0
"""A client that has made no attempt for this long was idle, because every backoff is shorter."""


class OutageWarning:
    """Adds up the time that a client spends on failed attempts to connect, and warns when it reaches the limit.

    A service's client has a channel for each event loop, and they share one instance. It takes no lock, because a race
    between their threads can at worst repeat the warning or shift it by one attempt.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the current outage, so that the next one is reported too."""
        self._failed_seconds = 0.0
        self._failed_at = -math.inf
        self._has_warned = False

    def record_failure(self, began_at: float, failed_at: float, reason: str) -> None:
        """Record an attempt that has failed on every endpoint. Its time includes the backoff before it."""
        # The store may have recovered while the client was idle, so earlier failures may belong to another outage.
        if began_at - self._failed_at > IDLE_SECONDS:
            self._failed_seconds = 0.0
        # The attempts of several channels can overlap, and that time counts only once.
        self._failed_seconds += failed_at - max(began_at, self._failed_at)
        self._failed_at = failed_at
        if self._failed_seconds >= OUTAGE_SECONDS and not self._has_warned:
            self._has_warned = True
            logger.warning("the store is still unreachable after %.0f s: %s", self._failed_seconds, reason)
