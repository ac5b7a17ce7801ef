"""Keeps a member's files within its disk.

A volume's *capacity* is its free space plus the member's log segments and snapshots on it. The store may take a third:
the rest is for the next snapshot and the log. The guard reports this limit to the space policy. When free space runs
short, it also:

1. deletes the fallback snapshot and the log before the newest one;
2. saves a snapshot early, so that more of the log can be deleted;
3. keeps the log from taking the room for that snapshot. Log writes then wait until the snapshot is saved.

If other files have taken part of that room, the log still leaves the rest. Otherwise no snapshot would fit after they
are gone, and the log could never be trimmed again.

The guard also limits the size of one log write. A member that has fallen behind may have more entries to write than its
disk can hold, and can only trim the log after it has applied some of them.

Free space is short when it is less than the next snapshot plus an eighth of the volume.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

from kvserver import limits
from kvserver.errors import KvError
from kvserver.node.core.engine import Engine
from kvserver.node.core.transport import Result
from kvserver.storage import Snapshotter, Volume, Wal
from kvserver.storage.snapshot import TEMPORARY_SUFFIX

log = logging.getLogger(__name__)


class DiskGuard:
    """Measures the data and WAL volumes, and frees space before a write can fail.

    Args:
        engine: receives the limit, and saves snapshots.
        wal: the write-ahead log.
        snapshotter: the snapshot store.
        drop_fallback: deletes the files that the newest snapshot does not need.

    Attributes:
        free_bytes: the free space at the last measurement, by volume: ``data`` and ``wal``.
    """

    def __init__(self, engine: Engine, wal: Wal, snapshotter: Snapshotter, drop_fallback: Callable[[], None]) -> None:
        self._engine = engine
        self._wal = wal
        self._snapshotter = snapshotter
        self._drop_fallback = drop_fallback
        self.free_bytes: dict[str, int] = {}
        # Deleted files are freed with a delay, so one low measurement does not lower the limit.
        self._recent_limits: deque[int] = deque(maxlen=limits.DISK_MEASUREMENTS_KEPT)
        self._idle_ticks = 0
        self._backoff_ticks = 0
        self._is_shared = False
        self._foreign_bytes = 0
        """The space that other files take on the data volume."""
        self._is_exhausted = False
        self._is_unreadable = False
        self._snapshot_index = 0
        """The applied index at the last early snapshot."""
        self._saving_bytes = 0
        """The room for the snapshot that is being saved, or 0."""
        self._saved_bytes = 0
        """The bytes already written of the snapshot that is being saved."""
        wal.bytes_to_keep_free = self._bytes_to_keep_free

    def tick(self) -> None:
        """Measure the volumes if that is due, and act on the result."""
        self._backoff_ticks = max(self._backoff_ticks - 1, 0)
        if self._idle_ticks:
            self._idle_ticks -= 1
            return
        try:
            data_volume = self._snapshotter.volume()
            wal_volume = self._wal.volume()
        except OSError as error:
            if not self._is_unreadable:
                log.warning("cannot measure the free disk space: %s", error)
            self._is_unreadable = True
            return
        self._is_unreadable = False
        self._check(data_volume, wal_volume)

    def snapshot_started(self) -> None:
        """Reserve room for a snapshot of the current state."""
        self._saving_bytes = self._snapshot_bytes()
        self._saved_bytes = 0

    def snapshot_ended(self) -> None:
        """Release the room that was reserved for the snapshot."""
        self._saving_bytes = 0

    def _check(self, data: Volume, wal: Volume) -> None:
        self.free_bytes = {"data": data.free_bytes, "wal": wal.free_bytes}
        self._is_shared = data.device == wal.device
        self._saved_bytes = sum(size for name, size in data.files.items() if name.endswith(TEMPORARY_SUFFIX))
        data_capacity = data.free_bytes + data.file_bytes + (wal.file_bytes if self._is_shared else 0)
        wal_capacity = data_capacity if self._is_shared else wal.free_bytes + wal.file_bytes
        self._foreign_bytes = max(data.used_bytes + data.free_bytes - data_capacity, 0)
        snapshot_bytes = self._snapshot_bytes()
        has_room = data.free_bytes + self._saved_bytes >= snapshot_bytes - limits.DISK_MARGIN_USABLE_BYTES

        limit = min(data_capacity, wal_capacity) // limits.DISK_STORE_COPIES
        if not has_room and not self._engine.is_snapshotting:
            limit = min(limit, data.free_bytes - limits.DISK_MARGIN_BYTES)
        if wal.free_bytes < limits.DISK_MARGIN_BYTES:
            limit = 0
        self._report(limit)

        data_is_short = data.free_bytes < snapshot_bytes + data_capacity * limits.DISK_SHORT_SHARE
        wal_is_short = wal.free_bytes < 2 * wal_capacity * limits.DISK_SHORT_SHARE
        if data_is_short or wal_is_short or self._engine.is_log_blocked:
            self._drop_fallback()
            has_shrunk = data.file_bytes > 2 * snapshot_bytes
            frees_space = self._has_new_state() and (self._wal.segment_count > 1 or has_shrunk)
            if has_room and frees_space and not self._backoff_ticks:
                self._snapshot_index = self._engine.machine.applied_index
                self._engine.request_snapshot(self._early_snapshot_ended)
        elif min(data.free_bytes - snapshot_bytes, wal.free_bytes) > limits.DISK_AMPLE_BYTES:
            self._idle_ticks = limits.DISK_AMPLE_IDLE_TICKS

    def _report(self, limit: int) -> None:
        # Report at least 1 byte, because 0 would mean that there is no limit.
        self._recent_limits.append(max(limit, 1))
        budgets = self._engine.space.budgets
        budgets.own_disk_bytes = max(self._recent_limits)
        write_bytes = budgets.own_disk_bytes // limits.DISK_WRITES_PER_STORE
        self._engine.raft.write_bytes_max = max(write_bytes, limits.WAL_SEGMENT_BYTES_MIN)
        is_exhausted = budgets.is_exhausted(budgets.own_disk_bytes)
        if is_exhausted and not self._is_exhausted:
            log.warning(
                "the disk is too full for this member's data: %d bytes are free for %s, and %d for %s",
                self.free_bytes["data"],
                self._snapshotter.directory,
                self.free_bytes["wal"],
                self._wal.directory,
            )
        elif self._is_exhausted and not is_exhausted:
            log.info("the disk has room again")
        self._is_exhausted = is_exhausted

    def _has_new_state(self) -> bool:
        """Return whether there is state that no early or unfinished snapshot covers."""
        return self._engine.machine.applied_index > self._snapshot_index and not self._engine.is_snapshotting

    def _early_snapshot_ended(self, result: Result) -> None:
        # The snapshot failed. The driver has already logged the error, so only back off here.
        if isinstance(result, KvError):
            self._snapshot_index = 0
            self._backoff_ticks = limits.DISK_SNAPSHOT_BACKOFF_TICKS
        else:
            # Delete the previous snapshot and its log now, and not at the next tick. Until they are gone, new log
            # writes use up the space that the next snapshot needs.
            self._drop_fallback()

    def _snapshot_bytes(self) -> int:
        """Return the room for a snapshot, assuming that it does not compress."""
        machine = self._engine.machine
        size = machine.store.size_bytes + len(machine.lessor) * limits.QUOTA_LEASE_BYTES
        return size + size // 32 + limits.DISK_MARGIN_BYTES

    def _bytes_to_keep_free(self, free_bytes: int) -> int:
        """Return the space that a new log segment must leave. May run on the WAL thread, so it changes nothing."""
        if not self._is_shared:
            return 0
        needed = max(self._snapshot_bytes(), self._saving_bytes)
        wanted = int(needed * (1 + limits.DISK_SNAPSHOT_GROWTH_SHARE))
        if self._saving_bytes:
            return max(wanted - self._saved_bytes, 0)
        # Reserve space for the next snapshot only if that snapshot would let log segments be deleted, and could fit on
        # the disk. Otherwise log writes would wait in vain.
        can_trim = self._wal.segment_count > 1 and self._has_new_state()
        least = needed - limits.DISK_MARGIN_USABLE_BYTES
        may_fit = free_bytes + self._foreign_bytes >= least or self._engine.space.is_removing
        if not can_trim or not may_fit:
            return 0
        return wanted if free_bytes >= least else max(wanted - self._foreign_bytes, 0)
