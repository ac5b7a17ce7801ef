"""Congestion control for a client's background work: handlers that join, and loops that repeat a timed-out request.

At its start and after an outage, a fleet has hundreds of requests to send for each instance. If it sends them faster
than the cluster answers, they time out. Each of an instance's loops then repeats its request every few seconds, and
those retries alone can keep the cluster overloaded permanently.

So this work takes turns, and a probe measures how long a request waits. The probe queues behind the client's earlier
requests. Each response allows a little more work. While responses are slow, the next probe follows after a delay that
grows with the square of the response time. A larger fleet or a slower server therefore settles at a lower rate for
each client, with response times below the timeout.

The application's own calls and the first attempts of running handlers never wait here.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from weakref import WeakKeyDictionary

from recipes.errors import ClientError, is_outage

PROMPT_ALLOWANCE = 9
SLOW_ALLOWANCE = 3
"""How many requests may be sent after a slow response. ``PROMPT_ALLOWANCE`` applies after a fast one."""

SLOW_SECONDS = 0.5
"""From this response time on, the cluster counts as overloaded. It is a tenth of the default timeout."""

DELAY_SECONDS_MAX = 10.0
"""The longest delay before a probe, apart from the jitter."""

STALE_SECONDS = 60.0
"""After this long without a need for a probe, the last response time says nothing about the cluster."""

TICK_SECONDS = 0.1
"""The resolution of a measured response time."""

_timeouts: WeakKeyDictionary[ClientError, Pacer] = WeakKeyDictionary()
"""The errors of the requests that have timed out, and the pacers of the channels that sent them.

A retry loop knows only the error. Its type does not suffice, because a request that was never sent times out too.
"""


class Pacer:
    """Admits the background work of one channel, in order, on the channel's loop.

    Args:
        probe: Sends a cheap request.
        rng: The source of jitter.
    """

    def __init__(self, probe: Callable[[], Awaitable[object]], rng: random.Random) -> None:
        self._probe = probe
        self._rng = rng
        self._lock = asyncio.Lock()
        self._allowance = PROMPT_ALLOWANCE
        self._response_seconds = 0.0
        self._next_probe_at = 0.0

    @property
    def is_slow(self) -> bool:
        """Whether the last probe had a slow response."""
        return self._response_seconds >= SLOW_SECONDS

    def note_timeout(self, error: ClientError) -> ClientError:
        """Make a loop that retries after this error wait for its turn. Return the error."""
        _timeouts[error] = self
        return error

    def require_probe(self) -> None:
        """Admit nothing more before the next probe, because the last one says little about the cluster now."""
        self._allowance = 0

    async def admit(self, requests: int) -> None:
        """Wait for the turn of work that begins with about this many requests.

        Raises:
            ClientError: The probe got no response.
            RuntimeError: The client is closed.
        """
        async with self._lock:
            if self._allowance <= 0:
                await self._measure()
            self._allowance -= requests

    async def _measure(self) -> None:
        loop = asyncio.get_running_loop()
        if (delay := self._next_probe_at - loop.time()) > 0:
            await asyncio.sleep(delay)
        elif delay < -STALE_SECONDS:
            self._response_seconds = 0.0
        try:
            seconds = await _time_response(self._probe)
        except ClientError:
            # After a failed probe, base the delay on the duration of the last response. The failure alone does not
            # distinguish an overload, which needs a delay, from an outage, which does not.
            self._next_probe_at = loop.time() + self._delay_after(self._response_seconds)
            raise
        # A single slow response, as at the end of an outage or an election, causes no delay.
        self._next_probe_at = loop.time() + self._delay_after(min(seconds, self._response_seconds))
        self._response_seconds = seconds
        self._allowance = SLOW_ALLOWANCE if self.is_slow else PROMPT_ALLOWANCE

    def _delay_after(self, seconds: float) -> float:
        if seconds < SLOW_SECONDS:
            return 0.0
        return min(DELAY_SECONDS_MAX, seconds**2 / SLOW_SECONDS - seconds) * self._rng.uniform(0.5, 1.5)


def pacer_of(error: Exception | None) -> Pacer | None:
    """Return the pacer that admits the retry of a request that has timed out, or None after any other error."""
    return _timeouts.get(error) if isinstance(error, ClientError) else None


async def _time_response(probe: Callable[[], Awaitable[object]]) -> float:
    """Return how long a probe took. Counting timer ticks leaves out the time during which the loop was blocked."""
    loop = asyncio.get_running_loop()
    ticks = 0
    timer: asyncio.TimerHandle

    def tick() -> None:
        nonlocal ticks, timer
        ticks += 1
        timer = loop.call_later(TICK_SECONDS, tick)

    timer = loop.call_later(TICK_SECONDS, tick)
    try:
        await probe()
    except ClientError as error:
        # Re-raise only if the cluster is unavailable. Any other error is a response from the server, so its duration is
        # a valid measurement.
        if is_outage(error):
            raise
    finally:
        timer.cancel()
    return ticks * TICK_SECONDS
