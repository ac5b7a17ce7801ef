"""When a channel dials again after every endpoint has failed: exponential backoff with jitter."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress

from recipes.client.lease_clock import now
from recipes.client.retry import backoff_seconds

RESTART_DOUBLINGS = 4
"""The steps of the backoff that a channel skips if it was connected before, so that it begins at a quarter of a second.
No server restarts faster, and the futile attempts of a fleet would cost as much CPU time as resuming its watches."""

SHORT_CALL_SECONDS = 1.0
"""A call with at most this timeout cannot outlast a restart, but may outlast the reload of a proxy. For such a call,
the channel does take those first steps, without waiting for lease renewals."""

YIELD_SECONDS_MAX = 10.0
"""How long a redial waits for the client's lease renewals to reconnect first: the default TTL."""

YIELD_POLL_SECONDS = 0.5
"""The longest interval at which a redial checks whether the lease renewals have reconnected."""


class Redial:
    """The failed rounds of one channel, and the wait before its next round. A round tries every endpoint once.

    Args:
        rng: The source of jitter.
        seconds_max: The longest backoff.

    Attributes:
        failures: The number of rounds that have failed since the last connection.
        failed_at: When a round last failed.
        last_failure: Why the last round failed, or "" if it succeeded.
        was_connected: Whether any round has succeeded.
    """

    def __init__(self, rng: random.Random, seconds_max: float) -> None:
        self.failures = 0
        self.failed_at = 0.0
        self.last_failure = ""
        self.was_connected = False
        self._yields_to: list[Callable[[], bool]] = []
        self._rng = rng
        self._seconds_max = seconds_max
        self._has_short_call = asyncio.Event()

    def record_failure(self, reason: str) -> None:
        """Record a round that has reached no endpoint."""
        self.failures += 1
        self.failed_at = now()
        self.last_failure = reason

    def record_success(self) -> None:
        """Record a round that has connected."""
        self.failures = 0
        self.last_failure = ""
        self.was_connected = True
        self._has_short_call.clear()

    def record_call(self, timeout: float) -> None:
        """Record that a call waits for a connection. A short timeout shortens the backoff."""
        if timeout <= SHORT_CALL_SECONDS:
            self._has_short_call.set()

    def yield_to(self, is_redialing: Callable[[], bool]) -> None:
        """Delay each redial while a more urgent connection is redialing, for up to :data:`YIELD_SECONDS_MAX`."""
        self._yields_to.append(is_redialing)

    async def wait(self) -> None:
        """Wait until the next round is due."""
        if not self.failures:
            return
        skipped = RESTART_DOUBLINGS if self.was_connected else 0
        with suppress(TimeoutError):
            async with asyncio.timeout(self._remaining_backoff(self.failures + skipped)):
                await self._has_short_call.wait()
        if self._has_short_call.is_set():
            await asyncio.sleep(self._remaining_backoff(self.failures))
            if self.failures <= skipped:
                return
        deadline = now() + YIELD_SECONDS_MAX
        # Wait until the channels that renew leases have reconnected, because renewals are more urgent. Poll those
        # channels, because they may run on another thread. The poll interval also gives the renewals of other clients a
        # head start.
        while any(is_redialing() for is_redialing in self._yields_to) and now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(self._rng.uniform(YIELD_POLL_SECONDS / 2, YIELD_POLL_SECONDS))

    def _remaining_backoff(self, failures: int) -> float:
        due = self.failed_at + backoff_seconds(failures, self._rng, self._seconds_max)
        # The backoff counts from the last failure, so a client that has been idle since then need not wait again.
        return max(0.0, due - now())
