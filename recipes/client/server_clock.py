"""What time the servers have, for recipes whose keys name a time: timetables, delayed items.

Machines that act on the same keys need the same time, and one of them may have a wrong clock. The servers' clocks
decide: the median of what the members say (:mod:`recipes.client.http_date`). While this machine's own clock is within
:data:`OWN_CLOCK_SECONDS_OFF_MAX` of that, it counts, being finer than the whole seconds of an HTTP date. Otherwise the
servers' time does, carried on by the steady clock between two questions.

Servers that do not speak HTTP on the client port leave this machine's clock, and one warning in the log.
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
"""How far this machine's clock may be from the servers' time and still count."""

ASKED_AGAIN_SECONDS = 600.0
"""The servers are asked so often: a clock that nobody sets drifts by some ten milliseconds meanwhile."""

ASKED_AGAIN_AFTER_FAILURE_SECONDS = 30.0

CLOCK_WAS_SET_SECONDS = 1.0
"""When this machine's clock moved so far against the steady one, somebody set it, and the servers are asked again."""

ANSWER_SECONDS_MAX = 2.0
"""How long a caller waits for the servers' answers at most."""

LATECOMERS_SECONDS = 0.2
"""How long the other members are waited for once more than half have answered."""

TICK_SECONDS_MAX = 1.2
"""A server's next second begins within this time; it is looked for only if this machine's clock is wrong."""

TICK_LOOK_SECONDS = 0.1


async def servers_now(client: Client) -> float:
    """Return the servers' time in seconds since 1970.

    It asks them rarely, which takes one exchange with each member, and never longer than about three seconds. It never
    fails: without an answer, the last known time goes on, and before the first one this machine's clock counts.
    """
    return await clock_of(client).time()


def clock_of(client: Client) -> ServersClock:
    """Return the clock of a client's servers; views of one client share it."""
    core = client._core
    clock = _clocks.get(core)
    if clock is None:
        clock = _clocks[core] = ServersClock(core.config)
    return clock


class ServersClock:
    """The time of the servers of one configuration, in seconds since 1970.

    Args:
        config: Where the servers are and how to reach them.
    """

    def __init__(self, config: ChannelConfig) -> None:
        self._config = config
        self._warned = False
        self._were_reached = False
        self._ahead: float | None = None  # of the steady clock; None before the servers have said anything
        self._own_ahead = 0.0  # the same of this machine's clock, when the servers were asked last
        self._ask_at = 0.0
        self._asking = asyncio.Lock()
        tell_after_fork(self)

    def after_fork(self) -> None:
        """What is known stays true in a forked child; a question under way is the parent's."""
        self._asking = asyncio.Lock()

    async def time(self) -> float:
        """Return the servers' time, asking them if they were not asked for a while."""
        if self._should_ask():
            async with self._asking:
                if self._should_ask():  # nobody else has meanwhile
                    await self._ask()
        return self.estimate()

    @property
    def is_told(self) -> bool:
        """Whether a server has said what time it has; before, this machine's clock may be wrong."""
        return self._ahead is not None

    @property
    def awaits_servers(self) -> bool:
        """Whether the time may be unknown only because the servers were away; see :meth:`servers_reached`."""
        return not self.is_told and not self._were_reached

    async def servers_reached(self) -> None:
        """Take note that the servers have answered a request: if their time is unknown, they are asked once more."""
        async with self._asking:
            if self.awaits_servers:
                await self._ask()
                self._were_reached = True

    def estimate(self) -> float:
        """Return the servers' time as far as it is known, without asking."""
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
        # Where two halves disagree, this machine's own clock has the casting vote.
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
                "this machine's clock is %.1f s %s the servers' time, which counts for timetables and delays; see %s",
                abs(self._own_ahead - self._ahead),
                "ahead of" if self._own_ahead > self._ahead else "behind",
                TROUBLESHOOTING,
            )
        self._ask_at = now() + ASKED_AGAIN_SECONDS

    async def _readings(self) -> dict[Endpoint, DateReading]:
        """Ask all members at once; wait for the slow ones only a little."""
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
                "no server says what time it has (%s): timetables and delays go by this machine's clock",
                "; ".join(reasons) or f"no answer in {ANSWER_SECONDS_MAX:g} s",
            )
        return readings

    async def _narrowed(self, endpoint: Endpoint, first: DateReading) -> float:
        """Return how far a server's time is ahead, to a tenth of a second: watch its next second begin."""
        least, most = first.ahead_min, first.ahead_max
        try:
            async with asyncio.timeout(TICK_SECONDS_MAX):
                while most - least > 2 * TICK_LOOK_SECONDS:
                    await asyncio.sleep(TICK_LOOK_SECONDS)
                    reading = await read_date(self._config, endpoint)
                    least, most = max(least, reading.ahead_min), min(most, reading.ahead_max)
        except (OSError, NoDateError) as error:  # the time that passed is one of these
            logger.debug("%s: its time is known to %.1f s: %s", endpoint, most - least, error)
        return (least + most) / 2


_clocks: WeakKeyDictionary[Core, ServersClock] = WeakKeyDictionary()
