"""Compaction by retention: ``--auto-compaction-mode`` and ``--auto-compaction-retention``.

Compaction of a store that is getting full is in ``quota.pressure_compaction``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from math import inf

HOUR_SECONDS = 3600.0
SAMPLES_PER_PERIOD = 10
REVISION_INTERVAL_SECONDS = 300.0
"""The interval between automatic compactions in revision mode."""


class AutoCompactor:
    """Decides when to compact history automatically.

    - *periodic*: keeps the history of the last ``period``. The revision is sampled ten times per period (every six
      minutes for periods of an hour or more), and history is compacted up to a sample once it is a period old. Every
      member takes samples, so a new leader continues the schedule. Samples use the monotonic clock; those from before a
      restart come from the stored revision times (:meth:`restore`).
    - *revision*: keeps the last n revisions; runs every five minutes.

    Args:
        period_seconds: the retention in periodic mode; 0 disables that mode.
        revisions: the number of revisions to keep in revision mode; 0 disables that mode.
    """

    def __init__(self, period_seconds: float = 0.0, revisions: int = 0) -> None:
        self._period = period_seconds
        self._revisions = revisions
        self._interval = (
            min(period_seconds, HOUR_SECONDS) / SAMPLES_PER_PERIOD if period_seconds else REVISION_INTERVAL_SECONDS
        )
        self._next: float | None = None
        self._samples: deque[tuple[float, int]] = deque()

    @property
    def enabled(self) -> bool:
        """Whether automatic compaction is enabled."""
        return self._period > 0 or self._revisions > 0

    def restore(self, now: float, ages: Iterable[tuple[float, int]]) -> None:
        """Load samples from before the restart. Call this before :meth:`due`.

        Args:
            now: monotonic time in seconds.
            ages: (minimum age in seconds, revision) pairs, oldest first.
        """
        last_age = inf
        for age, revision in ages if self._period else ():
            if last_age - age >= self._interval:
                self._samples.append((now - age, revision))
                last_age = age

    def due(self, now: float, revision: int, compacted: int = 0, *, leads: bool = True) -> int:
        """Return the revision to compact to, or 0.

        Args:
            now: monotonic time in seconds.
            revision: the store's current revision.
            compacted: the store's compact revision.
            leads: whether this member is the leader and may propose a compaction.
        """
        if not self.enabled:
            return 0
        target = 0
        samples = self._samples
        if self._next is None or now >= self._next:
            if self._period:
                samples.append((now, revision))
            elif self._next is not None:
                target = revision - self._revisions
            self._next = now + self._interval
        last = None
        while samples and samples[0][0] <= now - self._period:
            last = samples.popleft()
            _, target = last
        if last is not None and not leads:
            # Only the leader compacts. Keep the newest due sample, in case this member becomes the leader.
            samples.appendleft(last)
        return target if leads and target > max(compacted, 1) else 0
