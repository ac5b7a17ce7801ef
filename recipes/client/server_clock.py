"""Cluster time, for recipes whose keys contain a timestamp: cron schedules and delayed items.

Machines that act on the same keys must agree on the time, and any of them may have a wrong clock. The reference is the
median of the members' clocks (:mod:`recipes.client.http_date`). The local clock is used while it is within
:data:`OWN_CLOCK_SECONDS_OFF_MAX` of that, because it is more precise than an HTTP date's whole seconds. Otherwise
cluster time is used, extrapolated with the monotonic clock between samples.

If the servers do not serve HTTP on the client port, the local clock is used and one warning is logged.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from kvserver.errors import TROUBLESHOOTING
from recipes.client.endpoints import Endpoint
from recipes.client.forking import tell_after_fork
from recipes.client.http_date import DateReading, NoDateError, read_date
from recipes.client.lease_clock import now
from recipes.client.settings import ChannelConfig

if TYPE_CHECKING:
    from recipes.client.client import Client
    from recipes.client.core import Core

logger = logging.getLogger("recipes.client.servertime")

OWN_CLOCK_SECONDS_OFF_MAX = 2.0
"""The maximum skew from cluster time at which the local clock is still used."""

ASKED_AGAIN_SECONDS = 600.0
"""The sampling interval. An unsynchronized clock drifts by tens of milliseconds in this time."""

ASKED_AGAIN_AFTER_FAILURE_SECONDS = 30.0

CLOCK_WAS_SET_SECONDS = 1.0
"""A jump of the wall clock this large, relative to the monotonic clock, means it was set, and triggers a new sample."""

ANSWER_SECONDS_MAX = 2.0
"""The timeout for sampling the members' clocks."""

LATECOMERS_SECONDS = 0.2
"""How long to wait for the remaining members once a majority has responded."""

TICK_SECONDS_MAX = 1.2
"""How long to poll for a server's next second boundary. Needed only if the local clock is wrong."""

TICK_LOOK_SECONDS = 0.1


async def servers_now(client: Client) -> float:
    """Return the cluster's time as a Unix timestamp.

    The members are sampled rarely, with one request each, in at most about three seconds. This never fails: with no
    response the last sample is extrapolated, and before the first sample the local clock is used.
    """
    return await clock_of(client).time()


def clock_of(client: Client) -> ServersClock:
    """Return a client's cluster clock, which its namespaced views share."""
    core = client._core
    clock = _clocks.get(core)
    if clock is None:
        clock = _clocks[core] = ServersClock(core.config)
    return clock


class ServersClock:
    """One cluster's time, as a Unix timestamp.

    Args:
        config: The endpoints and connection settings.
    """

    def __init__(self, config: ChannelConfig) -> None:
        self._config = config
        self._warned = False
        self._were_reached = False
        self._ahead: float | None = None  # offset from the monotonic clock; None before the first sample
        self._own_ahead = 0.0  # the local wall clock's offset at the last sample
        self._ask_at = 0.0
        self._asking = asyncio.Lock()
        tell_after_fork(self)

    def after_fork(self) -> None:
        """Keep the known offset in a forked child; a sample in progress belongs to the parent."""
        self._asking = asyncio.Lock()

    async def time(self) -> float:
        """Return the cluster's time, sampling it first if the last sample is old."""
        if self._should_ask():
            async with self._asking:
                if self._should_ask():  # another task may have sampled meanwhile
                    await self._ask()
        return self.estimate()

    @property
    def is_told(self) -> bool:
        """Whether a server has reported its time. Until then the local clock is used, and may be wrong."""
        return self._ahead is not None

    @property
    def awaits_servers(self) -> bool:
        """Whether the time may be unknown only because of an outage; see :meth:`servers_reached`."""
        return not self.is_told and not self._were_reached

    async def servers_reached(self) -> None:
        """Record that the cluster responded to a request, and sample its time again if that is still unknown."""
        async with self._asking:
            if self.awaits_servers:
                await self._ask()
                self._were_reached = True

    def estimate(self) -> float:
        """Return the current estimate of the cluster's time, without any I/O."""
        own, steady = time.time(), now()
        if self._ahead is None or abs(own - steady - self._ahead) <= OWN_CLOCK_SECONDS_OFF_MAX:
            return own
        return steady + self._ahead

    def _should_ask(self) -> bool:
        steady = now()
        return steady >= self._ask_at or abs(time.time() - steady - self._own_ahead) > CLOCK_WAS_SET_SECONDS

    async def _ask(self) -> None:
        readings = await self._readings()
        steady = now()
        self._own_ahead = time.time() - steady
        if not readings:
            self._ask_at = steady + ASKED_AGAIN_AFTER_FAILURE_SECONDS
            return
        # With an even number of members, the local clock breaks the tie.
        votes: list[tuple[float, Endpoint | None]] = [
            ((reading.ahead_min + reading.ahead_max) / 2, endpoint) for endpoint, reading in readings.items()
        ]
        if len(votes) % 2 == 0:
            votes.append((self._own_ahead, None))
        ahead, endpoint = sorted(votes, key=lambda vote: vote[0])[len(votes) // 2]
        if endpoint is None or abs(self._own_ahead - ahead) <= OWN_CLOCK_SECONDS_OFF_MAX:
            self._ahead = self._own_ahead
        else:
            self._ahead = await self._narrowed(endpoint, readings[endpoint])
            logger.warning(
                "this machine's clock is %.1f s %s the servers' time, which is used for cron schedules and "
                "delays; see %s",
                abs(self._own_ahead - self._ahead),
                "ahead of" if self._own_ahead > self._ahead else "behind",
                TROUBLESHOOTING,
            )
        self._ask_at = now() + ASKED_AGAIN_SECONDS

    async def _readings(self) -> dict[Endpoint, DateReading]:
        """Sample all members concurrently, waiting only briefly for stragglers."""
        tasks = {
            asyncio.ensure_future(read_date(self._config, endpoint)): endpoint for endpoint in self._config.endpoints
        }
        readings: dict[Endpoint, DateReading] = {}
        reasons = []
        waiting = set(tasks)
        deadline = now() + ANSWER_SECONDS_MAX
        try:
            while waiting and (left := deadline - now()) > 0:
                done, waiting = await asyncio.wait(waiting, timeout=left, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    try:
                        readings[tasks[task]] = task.result()
                    except (OSError, NoDateError) as error:
                        reasons.append(f"{tasks[task]}: {error}")
                if 2 * len(readings) > len(tasks):
                    deadline = min(deadline, now() + LATECOMERS_SECONDS)
        finally:
            for task in waiting:
                task.cancel()
            if waiting:
                await asyncio.wait(waiting)
        if not readings and not self._warned:
            self._warned = True
            logger.warning(
                "no server reported its time (%s): cron schedules and delays use this machine's clock",
                "; ".join(reasons) or f"no response in {ANSWER_SECONDS_MAX:g} s",
            )
        return readings

    async def _narrowed(self, endpoint: Endpoint, first: DateReading) -> float:
        """Return a server's clock offset to within 0.1 s, by polling for its next second boundary."""
        least, most = first.ahead_min, first.ahead_max
        try:
            async with asyncio.timeout(TICK_SECONDS_MAX):
                while most - least > 2 * TICK_LOOK_SECONDS:
                    await asyncio.sleep(TICK_LOOK_SECONDS)
                    reading = await read_date(self._config, endpoint)
                    least, most = max(least, reading.ahead_min), min(most, reading.ahead_max)
        except (OSError, NoDateError) as error:  # TimeoutError is an OSError
            logger.debug("%s: its time is known to %.1f s: %s", endpoint, most - least, error)
        return (least + most) / 2


_clocks: WeakKeyDictionary[Core, ServersClock] = WeakKeyDictionary()
