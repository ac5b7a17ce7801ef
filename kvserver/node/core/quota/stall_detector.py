"""Distinguishes a stalled compaction from one that is only slow.

Writes time out in both cases. A slow compaction catches up once the clients back off. A stalled compaction needs an
operator, for example because a reader keeps old revisions pinned.
"""

from __future__ import annotations

import logging
from math import inf

from kvserver import limits
from kvserver.mvcc.store import Store

log = logging.getLogger(__name__)

STALLED = (
    "compaction is stalled, so writes find no room: something still reads old revisions; "
    "if that does not end, restart this member"
)


class StallDetector:
    """Checks whether compaction has made progress, each time that a write times out waiting for it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._progress: tuple[int, int] | None = None
        self._unchanged_since = 0.0
        self._reported_until = -inf

    def note_overdue_write(self, now: float) -> bool:
        """Return whether compaction is stalled, and log the beginning of a stall."""
        if self._has_progressed():
            self._progress = self._current_progress()
            self._unchanged_since = now
            self._reported_until = -inf
        if now - self._unchanged_since < limits.SPACE_STALL_SECONDS:
            return False
        if not self.is_reported(now):
            log.warning(STALLED)
        self._reported_until = now + limits.SPACE_STALL_SECONDS
        return True

    def is_reported(self, now: float) -> bool:
        """Return whether a write has recently failed because compaction is stalled, and compaction is still stalled."""
        return now < self._reported_until and not self._has_progressed()

    def _has_progressed(self) -> bool:
        return self._current_progress() != self._progress

    def _current_progress(self) -> tuple[int, int]:
        return self._store.removed_revision, self._store.removed_records
