"""Crash isolation: run a suspect job alone in its process, so that another crash affects no other job.

A *suspect* is a job whose previous attempt ended with the death of its worker. Any of its jobs may have
been the cause. While a process has suspects, none of its worker loops claims anything; the suspects wait for the
running jobs and then run one at a time.

Handlers may wait for each other, and some run for hours, so both waits have a time limit.

Worker loops may be on different threads. They poll, which costs nothing without suspects. A loop reports itself busy
*before* it checks :func:`is_isolating`, and a suspect registers before it checks the loops: one always sees the other.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from recipes.client.forking import after_fork_in_child
from recipes.client.lease_clock import now

POLL_SECONDS = 0.02

ISOLATION_SECONDS = 60.0
"""How long a suspect waits for running jobs, and how long other jobs then wait for it."""

LAST_ISOLATION_SECONDS = 3600.0
"""The same for a suspect's last attempt, after which it is dead-lettered."""

_loops: dict[object, Callable[[], bool]] = {}
_suspects: dict[Suspect, None] = {}  # in order of arrival

after_fork_in_child(_loops.clear)
after_fork_in_child(_suspects.clear)


@contextmanager
def worker_loop(is_busy: Callable[[], bool]) -> Iterator[None]:
    """Make suspects wait while ``is_busy()``, which is called from any thread."""
    key = object()
    _loops[key] = is_busy
    try:
        yield
    finally:
        _loops.pop(key, None)


def is_isolating() -> bool:
    """Return whether worker loops have to stop claiming."""
    return bool(_suspects) and _current() is not None


def isolation_seconds(*, is_last: bool) -> float:
    """Return the limit of each of the two waits for a suspect, given whether this is its last attempt."""
    return LAST_ISOLATION_SECONDS if is_last else ISOLATION_SECONDS


def _current() -> Suspect | None:
    return next((suspect for suspect in _suspects.copy() if now() < suspect.exclusive_until), None)


class Suspect:
    """A job's request to run alone; it is in effect until :meth:`close`.

    Args:
        is_last: Whether this is the job's last attempt.
    """

    def __init__(self, *, is_last: bool) -> None:
        self._seconds = isolation_seconds(is_last=is_last)
        self._wait_until = now() + self._seconds
        self.exclusive_until = math.inf
        _suspects[self] = None

    @property
    def is_started(self) -> bool:
        """Whether :meth:`try_start` has succeeded."""
        return self.exclusive_until < math.inf

    def try_start(self) -> bool:
        """Return whether the job may start now."""
        if _current() is not self:
            return False
        if now() < self._wait_until and any(is_busy() for is_busy in _loops.copy().values()):
            return False
        self.exclusive_until = now() + self._seconds
        return True

    def close(self) -> None:
        """Let other jobs run. Idempotent."""
        _suspects.pop(self, None)
