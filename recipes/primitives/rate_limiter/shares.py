"""How a limit on calls a second is divided among processes, and how one process keeps to its share. Pure; time arrives
as an argument.

Each process says how many calls a second it wants. All of them see the same wishes and compute the same shares, whose
sum is the limit. A process takes a smaller share at once, and a larger one only after a moment. By then the others have
seen what made it larger, so the limit also holds while shares change.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import TypeVar

Name = TypeVar("Name", str, bytes)

RESERVED = 0.1
"""The part of the limit that is divided evenly, whatever processes want: one that was idle can begin at once, and has
something to go on with during an outage."""

SETTLE_SECONDS = 0.5
"""How long a larger share waits: in this time, the other processes have heard of its reason."""

WANTED_STEPS = 6
"""Wishes are rounded up to the limit halved so many times at most: few steps make few writes."""

HEADROOM = 1.25
"""A process wants so much more than it uses."""

USE_SECONDS = 5
"""For so many seconds a process has to use less before it wants less."""


def fair_share(limit: float, wishes: Mapping[Name, float], who: Name) -> float:
    """Return the calls a second that fall to ``who``.

    Nobody gets less than an equal part of what is reserved. Beyond that, small wishes are met, and those who want more
    get equal parts of the rest. What nobody wants is divided evenly.

    >>> fair_share(100, {"a": 100, "b": 100}, "a")
    50.0
    >>> fair_share(100, {"busy": 100, "idle": 0}, "busy"), fair_share(100, {"busy": 100, "idle": 0}, "idle")
    (95.0, 5.0)
    >>> fair_share(100, {"a": 20, "b": 0}, "b")
    42.5
    """
    least = RESERVED * limit / len(wishes)
    left, waiting = limit, len(wishes)
    share = 0.0
    found = False
    for name, wish in sorted(wishes.items(), key=lambda item: (item[1], item[0])):
        given = min(max(wish, least), left / waiting)
        left -= given
        waiting -= 1
        if name == who:
            share, found = given, True
    if not found:
        raise KeyError(who)
    return share + left / len(wishes)


class SettledShare:
    """A share as it may be used: the smallest of the last :data:`SETTLE_SECONDS`.

    Args:
        now: The present; before, the process had no share.
    """

    __slots__ = ("_changes",)

    def __init__(self, now: float) -> None:
        self._changes = deque([(now, 0.0)])  # since when which share

    def update(self, now: float, share: float) -> None:
        """Take note of the present share."""
        if self._changes[-1][1] != share:
            self._changes.append((now, share))

    def at(self, now: float) -> float:
        """Return what may be used."""
        changes = self._changes
        while len(changes) > 1 and changes[1][0] <= now - SETTLE_SECONDS:
            changes.popleft()
        return min(share for _, share in changes)

    def steps(self, now: float) -> Iterator[tuple[float, float]]:
        """Yield each moment since the last look at which a share settled, then the present; with what may be used."""
        changes = self._changes
        while len(changes) > 1 and (moment := changes[1][0] + SETTLE_SECONDS) <= now:
            changes.popleft()
            yield moment, min(share for _, share in changes)
        yield now, self.at(now)

    def settles_in(self, now: float) -> float | None:
        """Return the seconds until what may be used can be more, None when nothing has changed lately."""
        return self._changes[1][0] + SETTLE_SECONDS - now if len(self._changes) > 1 else None


class Allowance:
    """Calls that may be made: they grow with time, up to a limit, and are taken.

    Args:
        now: The present; there is none yet.
    """

    __slots__ = ("_calls", "_most", "_rate", "_since")

    def __init__(self, now: float) -> None:
        self._calls = 0.0
        self._rate = self._most = 0.0
        self._since = now

    def grow(self, now: float, rate: float, most: float) -> None:
        """Add what came since the last time, on the terms in force then; ``rate`` and ``most`` are from now on."""
        self._calls = min(most, self._most, self._calls + (now - self._since) * self._rate)
        self._since, self._rate, self._most = now, rate, most

    def take(self, calls: int, most: float) -> bool:
        """Take so many calls if they are there. More than ``most`` are taken once that many are there, and owed."""
        if self._calls + 1e-9 < min(calls, most):
            return False
        self._calls -= calls
        return True

    def missing_seconds(self, calls: int, most: float) -> float:
        """Return how long it takes until so many can be taken; infinity without a share."""
        missing = min(calls, most) - self._calls
        return missing / self._rate if self._rate else float("inf")


class Demand:
    """How many calls a second a process wants, from what it asked for; changes rarely.

    Args:
        limit: The limit of all.
    """

    __slots__ = ("_asked", "_limit", "_seconds", "wanted")

    def __init__(self, limit: float) -> None:
        self._limit = limit
        self._asked = 0.0
        self._seconds = deque([0.0], maxlen=USE_SECONDS)
        self.wanted = 0.0

    @property
    def is_idle(self) -> bool:
        """Whether nothing was asked for lately."""
        return not self._asked and not self.wanted and not any(self._seconds)

    def ask(self, calls: int) -> None:
        """Take note that somebody wants to make calls."""
        self._asked += calls

    def fall_short(self) -> None:
        """Take note that somebody has to wait: as much is wanted as there is, until it shows how much is used."""
        self._asked = max(self._asked, self._limit)
        self.wanted = self._limit

    def second_passed(self) -> None:
        """Work out anew what is wanted; called once a second while the process is not idle."""
        self._seconds.append(self._asked)
        self._asked = 0.0
        self.wanted = self._rounded(max(self._seconds) * HEADROOM)

    def _rounded(self, calls: float) -> float:
        """Round up to the limit, its half, a quarter and so on; to 0 when it is less than the smallest of these."""
        step = self._limit
        for _ in range(WANTED_STEPS):
            if calls > step / 2:
                return step
            step /= 2
        return 0.0
