"""Divides a rate limit among processes, and enforces one process's share. Sans-I/O: time is an argument.

Each process publishes its demand in calls per second. All processes see the same demands and compute the same shares,
which add up to the limit. A smaller share applies immediately, a larger one only after a delay. By then the other
processes have seen the same change, so the limit also holds while shares change.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import TypeVar

Name = TypeVar("Name", str, bytes)

RESERVED = 0.1
"""The fraction of the limit that is divided evenly regardless of demand, so that an idle process can start immediately
and has some capacity during an outage.
"""

SETTLE_SECONDS = 0.5
"""The delay before a larger share applies, in which the other processes learn of the change."""

WANTED_STEPS = 6
"""Demand is rounded up to the limit, its half, its quarter and so on, in this many steps. Fewer mean fewer writes."""

HEADROOM = 1.25
"""The ratio of a process's demand to its usage."""

USE_SECONDS = 5
"""Seconds of lower usage before a process lowers its demand."""


def fair_share(limit: float, demands: Mapping[Name, float], who: Name) -> float:
    """Return the share of ``who`` in calls per second, by max-min fairness.

    Every process gets at least an equal part of the reserve. Beyond that, small demands are met in full, and larger
    ones split the rest equally. Unused capacity is divided evenly.

    >>> fair_share(100, {"a": 100, "b": 100}, "a")
    50.0
    >>> fair_share(100, {"busy": 100, "idle": 0}, "busy"), fair_share(100, {"busy": 100, "idle": 0}, "idle")
    (95.0, 5.0)
    >>> fair_share(100, {"a": 20, "b": 0}, "b")
    42.5
    """
    least = RESERVED * limit / len(demands)
    left = limit
    waiting = len(demands)
    share = 0.0
    found = False
    for name, demand in sorted(demands.items(), key=lambda item: (item[1], item[0])):
        given = min(max(demand, least), left / waiting)
        left -= given
        waiting -= 1
        if name == who:
            share = given
            found = True
    if not found:
        raise KeyError(who)
    return share + left / len(demands)


class SettledShare:
    """The usable share: the minimum over the last :data:`SETTLE_SECONDS`.

    Args:
        now: The current time. The share is 0 until then.
    """

    __slots__ = ("_changes",)

    def __init__(self, now: float) -> None:
        # Each entry is the time of a change, and the share from then on.
        self._changes = deque([(now, 0.0)])

    def update(self, now: float, share: float) -> None:
        """Record the current share."""
        if self._changes[-1][1] != share:
            self._changes.append((now, share))

    def at(self, now: float) -> float:
        """Return the usable share. Safe on any thread."""
        changes = self._changes.copy()
        while len(changes) > 1 and changes[1][0] <= now - SETTLE_SECONDS:
            changes.popleft()
        return min(share for _, share in changes)

    def steps(self, now: float) -> Iterator[tuple[float, float]]:
        """Yield ``(time, usable share)`` for each change that settled since the last call, and then for ``now``."""
        changes = self._changes
        while len(changes) > 1 and (moment := changes[1][0] + SETTLE_SECONDS) <= now:
            changes.popleft()
            yield moment, min(share for _, share in changes)
        yield now, self.at(now)

    def settles_in(self, now: float) -> float | None:
        """Return the seconds until the usable share can increase, or None if no change is pending."""
        return self._changes[1][0] + SETTLE_SECONDS - now if len(self._changes) > 1 else None


class TokenBucket:
    """A token bucket.

    Args:
        now: The current time. The bucket is empty until it has a rate, and then starts with one token, so that a low
            rate does not delay the first call. A full bucket would allow a burst at every restart.
    """

    __slots__ = ("_calls", "_has_started", "_most", "_rate", "_since")

    def __init__(self, now: float) -> None:
        self._calls = 0.0
        self._has_started = False
        self._rate = 0.0
        self._most = 0.0
        self._since = now

    def refill(self, now: float, rate: float, most: float) -> None:
        """Add the tokens accrued at the previous settings, then switch to ``rate`` and the capacity ``most``."""
        self._calls = min(most, self._most, self._calls + (now - self._since) * self._rate)
        self._since = now
        self._rate = rate
        self._most = most
        if rate and not self._has_started:
            self._has_started = True
            self._calls = 1.0

    def take(self, calls: int, most: float) -> bool:
        """Take ``calls`` tokens if available. A request above the capacity needs a full bucket and leaves a debt."""
        if self._calls + 1e-9 < min(calls, most):
            return False
        self._calls -= calls
        return True

    def missing_seconds(self, calls: int, most: float) -> float:
        """Return the seconds until ``calls`` tokens can be taken, or infinity if the rate is 0."""
        missing = min(calls, most) - self._calls
        return missing / self._rate if self._rate else float("inf")


class Demand:
    """Estimates a process's demand in calls per second. The estimate is rounded, so it changes rarely.

    Args:
        limit: The total limit.
    """

    __slots__ = ("_asked", "_limit", "_seconds", "wanted")

    def __init__(self, limit: float) -> None:
        self._limit = limit
        self._asked = 0.0
        self._seconds = deque([0.0], maxlen=USE_SECONDS)
        self.wanted = 0.0

    @property
    def is_idle(self) -> bool:
        """Whether no calls were requested recently."""
        return not self._asked and not self.wanted and not any(self._seconds)

    def set_limit(self, limit: float) -> None:
        """Change the total limit. A process that wanted all of the old limit wants all of the new one."""
        wanted_all = self.wanted >= self._limit
        self._limit = limit
        self.wanted = min(self.wanted, limit)
        if wanted_all:
            self.fall_short()

    def ask(self, calls: int) -> None:
        """Record a request for ``calls`` calls."""
        self._asked += calls

    def fall_short(self) -> None:
        """Record that a caller must wait. Demand rises to the full limit until the actual usage is known."""
        self._asked = max(self._asked, self._limit)
        self.wanted = self._limit

    def second_passed(self) -> None:
        """Recompute the demand. Called once per second while the process is not idle."""
        self._seconds.append(self._asked)
        self._asked = 0.0
        self.wanted = self._rounded(max(self._seconds) * HEADROOM)

    def _rounded(self, calls: float) -> float:
        """Round up to the limit, its half, its quarter and so on, or down to 0 below the smallest step."""
        step = self._limit
        for _ in range(WANTED_STEPS):
            if calls > step / 2:
                return step
            step /= 2
        return 0.0
