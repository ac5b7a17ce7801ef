"""What has to be on the disk, and when: the writes of the log, and the member's own snapshots.

The engine hands its shell one :class:`Output` a turn: a :class:`LogWrite`, a :class:`SnapshotOrder`, both or neither.
:class:`GroupCommit` puts the writes together, one at a time. :class:`SnapshotSchedule` says when the state is saved.

A snapshot counts, and the log before it can go, once the log says so::

    wanted --order()--> being saved --saved()--> marker to be written --marked()--> counts
                            |
                            +-------failed()--> the log is kept, the next snapshot is tried in its time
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
    """What one write of the log has to make durable: typed record payloads, in order."""

    records: list[tuple[int, bytes]]
    ready: Ready | None
    marker_index: int = 0
    """Index of the snapshot whose marker is among the records, or 0."""
    first_entry_index: int = 0
    """Index of the first entry among the records, or 0."""
    installed_index: int = 0
    """Index of the snapshot of another member that counts from this write on, or 0: the log before it can go."""


@dataclass(frozen=True, slots=True)
class SnapshotOrder:
    """A snapshot to save: the state at ``index``, produced lazily in chunks while the engine goes on."""

    index: int
    term: int
    chunks: Iterator[bytes]


@dataclass(slots=True)
class Output:
    """One turn's orders to the shell."""

    write: LogWrite | None = None
    snapshot: SnapshotOrder | None = None


class SnapshotSchedule:
    """When the member's own state is saved, who waits for that, and which saved snapshot does not count yet.

    Args:
        machine: holds the state.
        count: entries after which a snapshot is due.
        log_bytes: bytes of entries after which a snapshot is due, however few entries that are.
    """

    def __init__(self, machine: StateMachine, count: int, log_bytes: int) -> None:
        self._machine = machine
        self._count = count
        self._log_bytes = log_bytes
        self._index = machine.restored_index
        self._bytes = 0
        self._state_bytes = 0
        self._running = False
        self._wanted = False
        self._waiters: list[Done] = []
        self._wishes: list[Done] = []
        self.bytes_since = machine.replayed_bytes
        """Bytes of entries written since the last snapshot began."""
        self.marker: tuple[int, int] | None = None
        """Index and term of a saved snapshot that does not count yet."""

    @property
    def is_due(self) -> bool:
        """Whether a snapshot is to be ordered now."""
        return self._wanted and not self._running

    def request(self, done: Done) -> None:
        """Want a snapshot now; ``done`` gets ``b""`` when a snapshot that began after this call counts."""
        self._wishes.append(done)
        self._wanted = True

    def applied(self, index: int) -> bool:
        """Note that the state includes the entries up to ``index``; return whether that makes a snapshot due."""
        if self._running:
            return False
        if index - self._index >= self._count and self.bytes_since >= self._bytes - limits.SNAPSHOT_SMALL_BYTES:
            self._wanted = True
        elif self.bytes_since >= self._log_bytes:
            # In proportion to the store, which may have shrunk since the last snapshot: that bounds both the log and
            # the write amplification.
            size = self._machine.store.size_bytes
            if self.bytes_since >= max(min(self._bytes, size), size // limits.SNAPSHOT_STATE_SHARE):
                self._wanted = True
        return self._wanted

    def order(self) -> SnapshotOrder:
        """Begin the snapshot that is due."""
        self._wanted = False
        self._running = True
        self.bytes_since = 0
        self._waiters, self._wishes = self._wishes, []
        machine = self._machine
        self._state_bytes = machine.store.size_bytes
        return SnapshotOrder(machine.applied_index, machine.applied_term, machine.snapshot())

    def saved(self, order: SnapshotOrder, saved_bytes: int) -> None:
        """Note that the file is durable; its marker is to be written."""
        self.marker = (order.index, order.term)
        self._index = max(self._index, order.index)
        self._bytes = max(saved_bytes, self._state_bytes // limits.SNAPSHOT_STATE_SHARE)

    def installed(self, index: int) -> None:
        """Note that the state came from another member, and is saved already."""
        self._index = max(self._index, index)
        self.bytes_since = 0

    def marked(self) -> None:
        """Note that the marker is durable."""
        self._ended(b"")

    def failed(self, error: KvError) -> None:
        """Note that the snapshot could not be saved."""
        self._index = self._machine.applied_index
        self._ended(error)

    def _ended(self, result: Result) -> None:
        self._running = False
        waiters, self._waiters = self._waiters, []
        for done in waiters:
            done(result)

    def stop(self, error: KvError) -> None:
        """Begin no snapshot any more, and answer all who wait for one."""
        self._wanted = False
        waiters = [*self._waiters, *self._wishes]
        self._waiters = []
        self._wishes = []
        for done in waiters:
            done(error)


class GroupCommit:
    """Writes of the log: one at a time, and all that arrives meanwhile goes into the next one.

    The marker of a saved snapshot goes along with what the Raft core wants written, or alone if the core wants nothing
    written. What the core wants written while a marker is written alone waits until the marker is durable; the core's
    messages do not wait.
    """

    def __init__(self, raft: RawNode, snapshots: SnapshotSchedule) -> None:
        self._raft = raft
        self._snapshots = snapshots
        self._held: Ready | None = None
        self.under_way: LogWrite | None = None
        """The write that was ordered and is not durable yet."""
        self.ticks = 0
        """For how long that write has taken."""

    @property
    def is_due(self) -> bool:
        """Whether there is something to write, and no write under way."""
        return self.under_way is None and (self._held is not None or self._snapshots.marker is not None)

    def want(self, ready: Ready) -> None:
        """Take on what the Raft core wants written, for the next write."""
        self._held = ready

    def next(self) -> LogWrite:
        """Put the next write together; it is under way from now on."""
        ready, self._held = self._held, None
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
        marker, self._snapshots.marker = self._snapshots.marker, None
        marker_index = 0
        if marker is not None:
            marker_index, term = marker
            raft = self._raft
            # The log before the snapshot is about to go, and the last hard state may stand in it: write it again.
            hard_state = HardState(raft.term, raft.vote, raft.commit_index)
            records.append((log_records.HARD_STATE, log_records.encode_hard_state(hard_state)))
            records.append((log_records.SNAPSHOT_MARKER, log_records.encode_marker(marker_index, term)))
        self.under_way = write = LogWrite(records, ready, marker_index, first_index, installed_index)
        return write

    def done(self) -> None:
        """Note that the write under way is durable."""
        self.under_way = None
        self.ticks = 0

    def tick(self) -> None:
        """Let one tick pass."""
        if self.under_way is not None:
            self.ticks += 1
