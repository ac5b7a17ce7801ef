"""Compaction under pressure: decides when a store that is getting full drops its oldest history, and how much.

The size of each revision is unknown, so a compaction assumes that all are equal. Another one follows if it freed too
little. ``manager`` proposes the compactions. Compaction by age is in ``node.core.retention_compaction``.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.mvcc import Store
from kvserver.node.core.quota import accounting
from kvserver.node.core.quota.accounting import Usage
from kvserver.node.core.quota.undo_window import UndoWindow

_STEP_MIN = 0.1
"""The minimum fraction of retained revisions dropped per compaction, so that a few compactions relieve the pressure."""


class PressureCompactor:
    """Chooses the revisions to compact to, from the first pressure until the usage is back at its target.

    Args:
        store: the member's store.
        undo_window: the history to spare unless a write is waiting.
    """

    def __init__(self, store: Store, undo_window: UndoWindow) -> None:
        self._store = store
        self._undo_window = undo_window
        self._is_relieving = False
        """Whether compaction has started and not yet reached its target."""

    def stop(self) -> None:
        """Compact no further until there is pressure again."""
        self._is_relieving = False

    def maybe_next_revision(self, usages: Sequence[Usage], *, can_shrink: bool, urgent: bool) -> int | None:
        """Return the revision to compact to now, or None if no compaction is due.

        Args:
            usages: the usage of each budget.
            can_shrink: whether there is history that may be compacted.
            urgent: whether a write is waiting for space.
        """
        excess = max(map(accounting.excess, usages))
        # Compaction starts at a higher usage than it stops at, so that it does not run at every write.
        has_started = self._is_relieving or any(map(accounting.is_under_pressure, usages))
        needs_room = urgent or (has_started and excess > 0)
        self._is_relieving = can_shrink and needs_room
        if not self._is_relieving:
            return None
        store = self._store
        oldest = max(store.compact_revision, 1)
        revision = store.log.revision_after(oldest, max(excess, _STEP_MIN))
        # The log has no entries after `oldest`, only unused revision numbers, so compact up to the current revision.
        if revision == oldest:
            revision = store.revision
        kept_after = self._undo_window.revision
        if kept_after > oldest:
            return min(revision, kept_after)
        if kept_after == oldest and not urgent:
            self.stop()
            return None
        return revision
