"""The retry policy: which errors are transient, and exponential backoff with jitter.

Every loop that repeats a failed request uses :class:`Retry`. To repeat one call until it succeeds::

    worker = await Retry(logger, f"worker {name!r}").call(open_worker)

A loop with more to do hands its errors to :meth:`Retry.after`, which re-raises a permanent error, and logs a transient
one and backs off::

    retry = Retry(logger, f"job {name!r}", stop=closed)
    while not closed.is_set():
        try:
            await step()
        except ClientError as error:
            await retry.after(error)
        else:
            retry.reset()

A loop that has to survive every error calls ``await retry.backoff(error)`` instead. To fail fast on a full store, pass
``on=is_outage``. :class:`recipes.client.session.Attempts` is a :class:`Retry` bounded by a session's lifetime.

After a timeout, a loop without a deadline also waits for its turn among the client's other retries
(:mod:`recipes.client.pacer`).

The two predicates are defined beside the error tree, since applications use them too, and imported from here.

Two kinds of loop share the formulas but not :class:`Retry`. The channel and its streams reconnect after gRPC failures,
below the error tree, with :func:`backoff_seconds` and :class:`StreamBackoff`. Optimistic txns retry after a conflict,
which is not an error, with :func:`conflict_backoff_seconds`.

A write of unknown outcome counts as transient, so only retry reads and idempotent writes this way. Other writes go
through :func:`recipes.client.idempotent_writes.commit_once`. Give each attempt an :class:`AttemptTimeout`, so that it
ends when the client fails over.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import TypeVar

from recipes._runtime.instruments import instruments
from recipes._runtime.lifecycle import first_of
from recipes.client.lease_clock import now
from recipes.client.pacer import pacer_of
from recipes.errors import ClientError
from recipes.errors import is_outage as is_outage
from recipes.errors import is_transient as is_transient

T = TypeVar("T")

BACKOFF_SECONDS_MIN = 0.02
BACKOFF_SECONDS_MAX = 2.0
"""Bounds of the exponential backoff. Jitter of up to half avoids a thundering herd after an outage, and the cap keeps
clients from waiting long for a server that has recovered.
"""

# The number of doublings is capped, so that the delay cannot overflow a float. The cap is high enough to reach every
# maximum backoff.
_DOUBLINGS_MAX = 16

# SystemRandom has no seed, so forked workers and programs that seed `random` do not retry in lockstep.
_JITTER = random.SystemRandom()


def backoff_seconds(failures: int, rng: random.Random = _JITTER, most: float = BACKOFF_SECONDS_MAX) -> float:
    """Return the delay after ``failures`` consecutive failures.

    >>> [round(backoff_seconds(failures, random.Random(7)), 3) for failures in (0, 1, 2, 3, 99)]
    [0.0, 0.013, 0.026, 0.053, 1.324]
    """
    if not failures:
        return 0.0
    return _doubled(BACKOFF_SECONDS_MIN, failures - 1, most) * (0.5 + 0.5 * rng.random())


def conflict_backoff_seconds(base: float, doublings: int, most: float) -> float:
    """Return a random delay of up to ``base * 2 ** doublings`` seconds, capped at ``most``.

    The jitter is full, unlike after a failure: the server is healthy, and the aim is to spread the competing writers.
    """
    return _doubled(base, doublings, most) * _JITTER.random()


def _doubled(base: float, doublings: int, most: float) -> float:
    return min(most, base * (1 << min(doublings, _DOUBLINGS_MAX)))


class AttemptTimeout(float):
    """The timeout of a write that its caller repeats, or otherwise resolves, if the response is lost.

    Such a write does not wait out its timeout on a server that the client has left. It fails early with
    ``OutcomeUnknownError``, so that the caller has time to resend it. A write with an ordinary timeout keeps waiting,
    because a late response is the only way to learn its outcome.

    The mark travels with the timeout, so it reaches the channel through every layer. Arithmetic removes it.
    """

    __slots__ = ()


class StreamBackoff:
    """The delays before a broken stream is reopened. The first is zero, because another endpoint is usually healthy.

    Args:
        rng: The source of jitter.
        most: The longest delay in seconds.
    """

    __slots__ = ("_failures", "_most", "_rng")

    def __init__(self, rng: random.Random, most: float = BACKOFF_SECONDS_MAX) -> None:
        self._rng = rng
        self._most = most
        self._failures = 0

    async def wait(self) -> None:
        """Sleep after a failure, and count it."""
        await asyncio.sleep(backoff_seconds(self._failures, self._rng, self._most))
        self._failures += 1

    def reset(self) -> None:
        """Start again without a delay, after the stream has delivered a response."""
        self._failures = 0


class Retry:
    """The retry state of one loop.

    Args:
        logger: Where failures are logged, as ``<what>: <error>; retrying``.
        what: The subject of those messages.
        level: The log level of the first failure in a row; the following ones are logged at INFO. The first failure
            from a full or overloaded store is always a warning.
        on: Which errors :meth:`after` and :meth:`call` retry.
        seconds: How long to keep retrying; no limit by default.
        stop: Cuts the backoff short when set. The loop has to check it too.
        max_backoff: The longest backoff in seconds.
        extra: The fields of the log records, such as the queue's name.
    """

    __slots__ = (
        "_deadline",
        "_extra",
        "_failures",
        "_level",
        "_logger",
        "_max_backoff",
        "_on",
        "_stop",
        "_warned",
        "_what",
    )

    def __init__(
        self,
        logger: logging.Logger,
        what: object,
        *,
        level: int = logging.INFO,
        on: Callable[[BaseException], bool] = is_transient,
        seconds: float | None = None,
        stop: asyncio.Event | None = None,
        max_backoff: float = BACKOFF_SECONDS_MAX,
        extra: Mapping[str, object] | None = None,
    ) -> None:
        self._logger = logger
        self._what = what
        self._level = level
        self._on = on
        self._deadline = math.inf if seconds is None else now() + seconds
        self._stop = stop
        self._max_backoff = max_backoff
        self._extra = extra
        self._failures = 0
        self._warned = False

    @property
    def remaining(self) -> float:
        """Seconds left for further attempts."""
        return self._deadline - now()

    async def call(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Return the result of ``attempt()``, repeated after each transient error.

        Raises:
            ClientError: A permanent error; or the last transient one, when the time is up or ``stop`` is set.
        """
        while True:
            try:
                return await attempt()
            except ClientError as error:
                await self.after(error)
                if self.remaining <= 0 or self._is_stopped():
                    raise

    async def after(self, error: Exception) -> None:
        """Back off after a transient error. Raise the error if it is permanent, or if the time is up."""
        if not self._on(error) or now() >= self._deadline:
            raise error
        await self.backoff(error)

    async def backoff(self, error: Exception | None = None) -> None:
        """Count a failure of any kind, log its error if there is one, and sleep; never beyond the deadline."""
        if error is not None:
            self._log(error)
            if (metrics := instruments()) is not None:
                metrics.client_retries.add(1, {"error.type": type(error).__qualname__})
        self._failures += 1
        await self._sleep(max(0.0, min(backoff_seconds(self._failures, most=self._max_backoff), self.remaining)))
        if self._deadline == math.inf and (pacer := pacer_of(error)) is not None:
            # An outage or a closed client is ignored here, because the next attempt reports it.
            with suppress(ClientError, RuntimeError):
                await first_of(pacer.admit(1), self._wait_for_end())

    async def _wait_for_end(self) -> None:
        """Return when the loop has to end. A session's remaining time is polled, because renewals extend it."""
        while self.remaining > 0 and not self._is_stopped():
            await self._sleep(min(self.remaining, BACKOFF_SECONDS_MAX))

    def _is_stopped(self) -> bool:
        return self._stop is not None and self._stop.is_set()

    async def _sleep(self, seconds: float) -> None:
        if self._stop is None:
            await asyncio.sleep(seconds)
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stop.wait()

    def reset(self) -> None:
        """Start again with the shortest backoff, after a success."""
        self._failures = 0
        self._warned = False

    def _log(self, error: Exception) -> None:
        level = logging.WARNING if is_transient(error) and not is_outage(error) else self._level
        if level > logging.INFO and self._warned:
            level = logging.INFO
        self._warned |= level > logging.INFO
        self._logger.log(level, "%s: %s; retrying", self._what, error, extra=self._extra)
