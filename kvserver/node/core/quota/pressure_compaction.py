"""Compaction under pressure: decides when a store that is getting full drops its oldest history, and how much.

The size of each revision is unknown, so a compaction assumes that all are equal. Another one follows if it freed too
little. ``manager`` proposes the compactions. Compaction by age is in ``node.core.background_tasks``.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.mvcc import Store
from kvserver.node.core.quota import accounting
from kvserver.node.core.quota.accounting import Usage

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


class UndoWindow:
    """The revisions whose history is kept from compaction under pressure, so that a mistaken delete can be undone.

    A delete turns live data into history, which looks like pressure although no write needs the room. So a delete opens
    a window that compaction does not enter. It closes when writes have added half as many bytes as were deleted, so
    that a steady queue cannot keep it open, or have used half of the room that was left. A write that waits for room
    overrides it.

    The window is derived from the store's size at each tick, so it costs writes nothing. It is not replicated: every
    member tracks its own, and a restarted member assumes that all of its history is from a delete.

    Attributes:
        revision: the last revision before the deletes, up to which history may be compacted; 0 if there is no window.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.revision = 0
        self._allowance_bytes = 0.0
        """The bytes that writes may add before the window closes."""
        self._last_revision = max(store.compact_revision, 1)
        self._last_size_bytes = store.size_bytes
        self._last_live_bytes = store.size_bytes

    def observe(self, used: float) -> None:
        """Account for the changes since the last call. ``used`` is the fraction of the budget in use, with history."""
        store = self._store
        live_bytes = store.size_bytes - store.history_bytes
        deleted_bytes = self._last_live_bytes - live_bytes
        if store.compact_revision > self.revision:
            self.close()
        if deleted_bytes > 0 and self._last_revision >= store.compact_revision:
            room_bytes = store.size_bytes * max(1 - used, 0) / used if used else 0
            self.revision = self.revision or self._last_revision
            self._allowance_bytes = min(self._allowance_bytes + deleted_bytes / 2, room_bytes / 2)
        else:
            self._allowance_bytes -= max(store.size_bytes - self._last_size_bytes, 0)
            if self._allowance_bytes < 0:
                self.close()
        self._last_revision = store.revision
        self._last_size_bytes = store.size_bytes
        self._last_live_bytes = live_bytes

    def close(self) -> None:
        """Release the history to compaction."""
        self.revision = 0
        self._allowance_bytes = 0.0
