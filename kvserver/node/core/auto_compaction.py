"""Compaction by retention: ``--auto-compaction-mode`` and ``--auto-compaction-retention``."""

from __future__ import annotations

from collections import deque

HOUR_SECONDS = 3600.0
NOTES_A_PERIOD = 10
"""How often a period the automatic compaction notes the revision."""
REVISION_INTERVAL_SECONDS = 300.0
"""How often the automatic compaction looks when it keeps a number of revisions."""


class AutoCompactor:
    """Decides when history is compacted automatically.

    Every member takes its notes, so that a new leader goes on where the last one was.

    - *periodic*: keeps the history of the last ``period``. The revision is noted ten times a period (every six minutes
      when the period is an hour or longer). Once the notes reach back a whole period, history below the oldest goes.
    - *revision*: keeps the last n revisions; looks every five minutes.

    Args:
        period_seconds: history to keep in periodic mode; 0 when that mode is off.
        revisions: revisions to keep in revision mode; 0 when that mode is off.
    """

    def __init__(self, period_seconds: float = 0.0, revisions: int = 0) -> None:
        self._period = period_seconds
        self._revisions = revisions
        self._interval = (
            min(period_seconds, HOUR_SECONDS) / NOTES_A_PERIOD if period_seconds else REVISION_INTERVAL_SECONDS
        )
        self._next: float | None = None
        self._notes: deque[tuple[float, int]] = deque()

    @property
    def enabled(self) -> bool:
        """Whether there is anything to do."""
        return self._period > 0 or self._revisions > 0

    def due(self, now: float, revision: int, compacted: int = 0) -> int:
        """Return the revision to compact to, or 0.

        Args:
            now: monotonic seconds.
            revision: the store's current revision.
            compacted: the revision up to which it is compacted.
        """
        if not self.enabled:
            return 0
        if self._next is None:
            self._next = now + self._interval
            self._notes.append((now, revision))
            return 0
        if now < self._next:
            return 0
        self._next = now + self._interval
        if self._revisions:
            target = revision - self._revisions
        else:
            self._notes.append((now, revision))
            target = 0
            while self._notes[0][0] <= now - self._period:
                target = self._notes.popleft()[1]
        return target if target > max(compacted, 1) else 0
