"""Keeps the history of recent deletes from compaction under pressure, so that a mistaken delete can be undone.

A delete turns live data into history, which looks like pressure although no write needs the room. So a delete opens a
window that compaction does not enter. It closes when writes have added half as many bytes as were deleted, so that a
steady queue cannot keep it open, or have used half of the room that was left. A write that waits for room overrides it.

The window is derived from the store's size at each tick, so it costs writes nothing. It is not replicated: every member
tracks its own, and a restarted member assumes that all of its history is from a delete.
"""

from __future__ import annotations

from kvserver.mvcc import Store


class UndoWindow:
    """The revisions whose history is kept for undelete.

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
