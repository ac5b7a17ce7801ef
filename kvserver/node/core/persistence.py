"""Decides what to persist and when: log writes and the member's own snapshots.

The engine gives its shell an :class:`Output` with a :class:`LogWrite`, a :class:`SnapshotOrder`, both or neither.
:class:`GroupCommit` batches the writes, one at a time. :class:`SnapshotSchedule` decides when to take a snapshot.

A snapshot is *committed*, and the log before it can be deleted, once its marker is in the log::

    wanted --order()--> saving --saved()--> marker pending --marked()--> committed
                          |
                          +-------failed()--> the log is kept until the next scheduled snapshot
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from kvserver import limits
from kvserver.errors import KvError
from kvserver.node.core import log_records
from kvserver.node.core.state_machine import StateMachine
from kvserver.node.core.transport import Done, Result
from kvserver.raft import HardState, RawNode, Ready


@dataclass(slots=True)
class LogWrite:
    """One log write: the typed record payloads to make durable, in order."""

    records: list[tuple[int, bytes]]
    ready: Ready | None
    marker_index: int = 0
    """Index of the snapshot whose marker is among the records, or 0."""
    first_entry_index: int = 0
    """Index of the first entry among the records, or 0."""
    installed_index: int = 0
    """Index of the received snapshot that this write commits, or 0. The log before it can be deleted."""


@dataclass(frozen=True, slots=True)
class SnapshotOrder:
    """A snapshot to save: the state at ``index``, serialized lazily in chunks while the engine keeps running."""

    index: int
    term: int
    chunks: Iterator[bytes]


@dataclass(slots=True)
class Output:
    """The I/O that the shell must start in one turn."""

    write: LogWrite | None = None
    snapshot: SnapshotOrder | None = None


class SnapshotSchedule:
    """Schedules the member's own snapshots, and tracks their waiters and pending marker.

    Args:
        machine: holds the state.
        count: the number of entries that triggers a snapshot.
        log_bytes: the log growth that triggers a snapshot, regardless of the entry count.
    """

    def __init__(self, machine: StateMachine, count: int, log_bytes: int) -> None:
        self._machine = machine
        self._count = count
        self._log_bytes = log_bytes
        self._index = machine.restored_index
        self._bytes = 0
        self._state_bytes = 0
        self._running = False
        self._is_saved = False
        self._wanted = False
        self._waiters: list[Done] = []
        self._next_waiters: list[Done] = []
        self.bytes_since = machine.replayed_bytes
        """Bytes of entries written since the last snapshot began."""
        self.marker: tuple[int, int] | None = None
        """Index and term of a saved snapshot whose marker is not written yet."""

    @property
    def is_due(self) -> bool:
        """Whether a snapshot should be started now."""
        return self._wanted and not self._running

    @property
    def is_active(self) -> bool:
        """Whether a snapshot is wanted, being saved, or waiting for its marker."""
        return self._wanted or self._running

    @property
    def is_saving(self) -> bool:
        """Whether the snapshot file is being written."""
        return self._running and not self._is_saved

    def request(self, done: Done) -> None:
        """Request a snapshot. ``done`` gets ``b""`` once a snapshot started after this call is committed."""
        self._next_waiters.append(done)
        self._wanted = True

    def applied(self, index: int) -> bool:
        """Record the applied index; return whether a snapshot is now due."""
        if self._running:
            return False
        if index - self._index >= self._count and self.bytes_since >= self._bytes - limits.SNAPSHOT_SMALL_BYTES:
            self._wanted = True
        elif self.bytes_since >= self._log_bytes:
            # Request a snapshot once the log is large relative to the store. A threshold that scales with the store's
            # size bounds both the size of the log and the write amplification. Use the store's current size, because
            # the store may have shrunk since the last snapshot.
            size = self._machine.store.size_bytes
            if self.bytes_since >= max(min(self._bytes, size), size // limits.SNAPSHOT_STATE_SHARE):
                self._wanted = True
        return self._wanted

    def order(self) -> SnapshotOrder:
        """Start the snapshot that is due."""
        self._wanted = False
        self._running = True
        self._is_saved = False
        self.bytes_since = 0
        self._waiters = self._next_waiters
        self._next_waiters = []
        machine = self._machine
        self._state_bytes = machine.store.size_bytes
        return SnapshotOrder(machine.applied_index, machine.applied_term, machine.snapshot())

    def saved(self, order: SnapshotOrder, saved_bytes: int) -> None:
        """Record that the snapshot file is durable, and queue its marker."""
        self.marker = (order.index, order.term)
        self._is_saved = True
        self._index = max(self._index, order.index)
        self._bytes = max(saved_bytes, self._state_bytes // limits.SNAPSHOT_STATE_SHARE)

    def installed(self, index: int) -> None:
        """Record that a received snapshot was installed, so the state is already saved."""
        self._index = max(self._index, index)
        self.bytes_since = 0

    def marked(self) -> None:
        """Record that the marker is durable."""
        self._ended(b"")

    def failed(self, error: KvError) -> None:
        """Record that the snapshot could not be saved."""
        self._index = self._machine.applied_index
        self._ended(error)

    def _ended(self, result: Result) -> None:
        self._running = False
        waiters = self._waiters
        self._waiters = []
        for done in waiters:
            done(result)

    def stop(self, error: KvError) -> None:
        """Cancel the pending snapshot and fail all waiters."""
        self._wanted = False
        waiters = [*self._waiters, *self._next_waiters]
        self._waiters = []
        self._next_waiters = []
        for done in waiters:
            done(error)


class GroupCommit:
    """Group commit: one log write is in flight at a time, and everything that arrives meanwhile joins the next.

    A snapshot marker is written with the Raft core's next records, or alone if there are none. While a marker is
    written alone, the core's records wait until it is durable, but its messages do not.

    A write that finds no disk space stays in flight and is retried. A marker overtakes it, because the marker lets the
    log be deleted, which frees the space.
    """

    def __init__(self, raft: RawNode, snapshots: SnapshotSchedule) -> None:
        self._raft = raft
        self._snapshots = snapshots
        self._held: Ready | None = None
        self.in_flight: LogWrite | None = None
        """The in-flight write."""
        self.ticks = 0
        """The age of the in-flight write, in ticks."""
        self.is_blocked = False
        """Whether a write has found no disk space, and none has succeeded since."""
        self.awaits_retry = False
        """Whether the in-flight write is not running, but waiting for its next attempt."""
        self._last_marker: tuple[int, int] | None = None
        self._overtaken: Ready | None = None

    @property
    def is_due(self) -> bool:
        """Whether there is something to write and no write is in flight."""
        return self.in_flight is None and (self._held is not None or self._snapshots.marker is not None)

    def want(self, ready: Ready) -> None:
        """Queue the Raft core's records for the next write."""
        self._held = ready

    def next(self) -> LogWrite:
        """Build the next write and mark it as in flight."""
        ready = self._held
        self._held = None
        marker = self._snapshots.marker
        self._snapshots.marker = None
        if marker is not None and self.is_blocked and ready is not None:
            self._overtaken = ready
            ready = None
        records: list[tuple[int, bytes]] = []
        first_index = 0
        installed_index = 0
        if ready is not None:
            if ready.snapshot is not None:
                installed_index = ready.snapshot.index
                counts = log_records.encode_marker(installed_index, ready.snapshot.term)
                records.append((log_records.SNAPSHOT_INSTALLED, counts))
            if ready.entries:
                first_index = ready.entries[0].index
                for payload in log_records.encode_entries(ready.entries):
                    self._snapshots.bytes_since += len(payload)
                    records.append((log_records.ENTRIES, payload))
            if ready.hard_state is not None:
                records.append((log_records.HARD_STATE, log_records.encode_hard_state(ready.hard_state)))
        marker_index = 0
        if marker is not None:
            marker_index, term = marker
            raft = self._raft
            # The log before the snapshot is about to be deleted and may hold the last hard state, so rewrite it.
            commit = min(raft.commit_index, raft.log.handed_stable)
            # `_overtaken` is an earlier write that failed for lack of disk space, and that will be retried after this
            # marker. The retry may replace entries that are on disk now. So store a lower commit index, which does not
            # mark those entries as committed.
            if self._overtaken is not None:
                commit = raft.log.committed_limit() if raft.log.snapshot is None else raft.log.applied
            hard_state = HardState(raft.term, raft.vote, commit)
            self._last_marker = marker
            records.append((log_records.HARD_STATE, log_records.encode_hard_state(hard_state)))
            records.append((log_records.SNAPSHOT_MARKER, log_records.encode_marker(marker_index, term)))
        write = LogWrite(records, ready, marker_index, first_index, installed_index)
        self.in_flight = write
        return write

    def done(self) -> None:
        """Record that the in-flight write has finished."""
        self.in_flight = None
        self.ticks = 0

    def blocked(self) -> None:
        """Record that the in-flight write found no disk space."""
        self.is_blocked = True
        self.awaits_retry = True

    def marked(self) -> None:
        """Record that a marker is durable, and queue the records that it overtook."""
        if self._overtaken is not None:
            self._held = self._overtaken
            self._overtaken = None

    def tick(self) -> None:
        """Advance by one tick."""
        write = self.in_flight
        if not self.awaits_retry and not self.ticks:
            self.is_blocked = False
        if write is None:
            return
        # Writing a snapshot marker lets old log segments be deleted, so a pending marker triggers the retry
        # immediately.
        is_retry_due = self._snapshots.marker is not None or self.ticks % limits.DISK_RETRY_TICKS == 0
        if self.awaits_retry and is_retry_due:
            self._requeue(write)
        self.ticks += 1

    def _requeue(self, write: LogWrite) -> None:
        snapshots = self._snapshots
        self.in_flight = None
        self.awaits_retry = False
        entry_bytes = sum(len(payload) for kind, payload in write.records if kind == log_records.ENTRIES)
        snapshots.bytes_since = max(snapshots.bytes_since - entry_bytes, 0)
        if write.marker_index:
            snapshots.marker = self._last_marker
        if write.ready is not None:
            self._held = write.ready
