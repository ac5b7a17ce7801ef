"""Finds a member's state in its log and snapshots, and checks that no part of it is missing. Only reads.

Recovery uses the newest snapshot that has a marker in the log and passes verification, then the log records in order.
A later record of entries overwrites earlier ones from its first index on, as in Raft after a leader change. The log is
read twice, so that it is never fully in memory: once to verify it and find the valid entries, and again to stream the
entries after the snapshot.

A single server notices the following kinds of loss only if one of its snapshots is newer than the end of its log:

- Its files were replaced by an older copy.
- Its last writes were replaced by zeros.
- Its newest log segment is missing or truncated, and the tail marker does not name that segment.

It then refuses to start. The exception is a log that is consistent with its tail marker, as after an older copy was
restored over the directory: the server starts, and warns that later writes are lost.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator

from kvserver import limits
from kvserver.errors import DataDirError
from kvserver.node.core import log_records
from kvserver.node.core.state_machine import StateHeader
from kvserver.node.start.bootstrap import Identity
from kvserver.raft import Entry, HardState
from kvserver.storage import FileSystem, IncompleteDataError, Position, ReplayedRecord, SnapshotInfo, Snapshotter, Wal
from kvserver.storage.fs import join
from kvserver.storage.wal import segment_path
from kvserver.storage.wal_tail import read_tail

log = logging.getLogger(__name__)


class Recovery:
    """The verified contents of a member's directories.

    Attributes:
        hard_state: the term, vote and commit index.
        index: the valid entries.
        markers: the index and term of each snapshot recorded in the log.
        snapshot: the snapshot to start from, if any.
        corrupt_snapshots: newer snapshots that failed verification, with the reasons.

    Raises:
        DataDirError: a file is missing, damaged or foreign; names the file and the fix.
    """

    def __init__(self, fs: FileSystem, wal: Wal, snap_path: str, identity: Identity) -> None:
        self._wal = wal
        self._snapshotter = Snapshotter(fs, snap_path, read_only=True)
        self.hard_state = HardState(0, 0, 0)
        self.index = EntryIndex(wal)
        self.markers = set() if identity.snapshot is None else {identity.snapshot}
        self.snapshot: SnapshotInfo | None = None
        try:
            for record in wal.replay(read_only=True):
                self._add(record)
            last = self.index.last_entry()
        except log_records.RecordError as error:
            raise _foreign(wal.directory, error) from error
        if fs.is_dir(snap_path):
            self.snapshot = self._snapshotter.newest_valid(lambda info: (info.index, info.term) in self.markers)
        self.corrupt_snapshots = dict(self._snapshotter.corrupt)
        self._check_start()
        last_index, last_term = (self.snapshot.index, self.snapshot.term) if self.snapshot else (0, 0)
        if last is not None and last.index > last_index:
            last_index, last_term = last.index, last.term
        if fs.is_dir(snap_path):
            self._check_end(last_index, last_term, identity.member_id, read_tail(fs, wal.directory).sequence)
        # A torn final batch may have lost the hard state of its entries, or the entries of its hard state. None of it
        # was acknowledged, so reconcile the hard state with the entries that remain.
        self.hard_state = HardState(
            max(self.hard_state.term, last_term),
            self.hard_state.vote if self.hard_state.term >= last_term else 0,
            max(self.snapshot_index, min(self.hard_state.commit, last_index)),
        )

    @property
    def snapshot_index(self) -> int:
        """The last entry that the snapshot covers, or 0."""
        return self.snapshot.index if self.snapshot else 0

    def _add(self, record: ReplayedRecord) -> None:
        if record.type == log_records.ENTRIES:
            self.index.add(record)
        elif record.type == log_records.HARD_STATE:
            self.hard_state = log_records.decode_hard_state(record.payload)
        elif record.type == log_records.SNAPSHOT_MARKER:
            self.markers.add(log_records.decode_marker(record.payload))
        elif record.type == log_records.SNAPSHOT_INSTALLED:
            installed = log_records.decode_marker(record.payload)
            self.markers.add(installed)
            self.index.restart_after(installed[0], record.position)
        else:
            raise DataDirError(
                f"{self._wal.directory}: record of type {record.type} at {record.position} is unknown: a newer version "
                "wrote it"
            )

    def _check_start(self) -> None:
        """Check that the snapshot reaches the log's first entry, and otherwise name the file that would."""
        wal = self._wal
        previous_segment = segment_path(wal.directory, wal.first_segment - 1)
        # A log that does not begin with segment 1 must contain entries, because the newest segment with entries is
        # never deleted. If the log has none, report the preceding segment as lost.
        if not self.index.first_index and wal.first_segment > 1:
            raise IncompleteDataError(previous_segment, "is missing")
        recorded = SnapshotInfo(*max(self.markers, default=(0, 0)), size_bytes=0)
        begins = self.index.first_index or recorded.index + 1
        if begins <= self.snapshot_index + 1:
            return
        reach = "there is no usable snapshot"
        if self.snapshot:
            reach = f"the newest usable snapshot ends at {self.snapshot_index}"
        gap = f"the log begins at entry {begins}, but {reach}"
        if begins <= recorded.index + 1:
            raise IncompleteDataError(join(self._snapshotter.directory, recorded.name), f"is missing or damaged: {gap}")
        raise IncompleteDataError(previous_segment, f"is missing: {gap}")

    def _check_end(self, last_index: int, last_term: int, member_id: int, marked_segment: int) -> None:
        """Check that no snapshot is ahead of the log of a sole voter, which receives none.

        If the tail marker vouches for the log, only warn: an older copy may have been restored over the directory.
        """
        ahead = self._snapshotter.newest_valid(lambda info: info.index > last_index)
        if ahead is None:
            return
        # Accept a snapshot from the current term if the log has no entries in that term. An interrupted
        # --force-new-cluster leaves this state: it has voted in a new term and saved the snapshot, but has not recorded
        # the snapshot in the log. No part of the log is missing.
        if ahead.term == self.hard_state.term > last_term:
            return
        voters = StateHeader.decode(next(self._snapshotter.open(ahead), b""), ahead.name).conf_state.voters
        if voters != (member_id,):
            return
        if marked_segment < self._wal.position.segment:
            raise IncompleteDataError(
                segment_path(self._wal.directory, self._wal.position.segment + 1),
                f"is missing, or the segment before it was cut short: the log ends before the snapshot {ahead.name}",
            )
        log.warning(
            "the log ends before the snapshot %s: later writes are lost, and their revisions will be reused", ahead.name
        )


def _foreign(wal_path: str, error: log_records.RecordError) -> DataDirError:
    return DataDirError(f"{wal_path}: {error}: the log was written by another program or a newer version")


_Place = tuple[Position, int]
"""A record of entries: its frame's position, and its number among such records in that frame."""


def _next_place(previous: _Place | None, position: Position) -> _Place:
    return position, previous[1] + 1 if previous is not None and previous[0] == position else 0


class EntryIndex:
    """Tracks which log entries are valid and where they are. Only the last record is kept in memory.

    Attributes:
        first_index: the first index in the log, or the index after a received snapshot; 0 if there is neither.
        positions: the first entry index and the position of each segment.
    """

    def __init__(self, wal: Wal) -> None:
        self._wal = wal
        self._last_index = 0
        self._last_payload = b""
        self._overwrites: list[tuple[_Place, int]] = []
        """The place and first index of each record that overwrites earlier entries, both ascending."""
        self._last_place: _Place | None = None
        self._seek_points: dict[tuple[int, int], tuple[int, Position]] = {}
        """The first entry index and the position of the first record in each block of each segment."""
        self.first_index = 0
        self.positions: list[tuple[int, Position]] = []

    def restart_after(self, index: int, position: Position) -> None:
        """Discard all entries, because a received snapshot replaced them."""
        self._last_index, self._last_payload, self._overwrites = index, b"", []
        self._seek_points.clear()
        self.first_index = index + 1
        self.positions = [(index + 1, position)]

    def add(self, record: ReplayedRecord) -> None:
        """Add the next record of entries, which overwrites earlier ones from its first index on.

        Raises:
            DataDirError: there is a gap before the record.
        """
        first, last = log_records.entries_span(record.payload)
        place = _next_place(self._last_place, record.position)
        self._last_place = place
        if not self.first_index or first < self.first_index:
            self.first_index = first
        if first <= self._last_index:
            self._overwrites = [*(each for each in self._overwrites if each[1] < first), (place, first)]
        elif self._last_index and self._last_index + 1 < first:
            raise DataDirError(
                f"{self._wal.directory}: entry {first} follows entry {self._last_index}: entries between them are "
                "missing; restore a snapshot into a new directory"
            )
        self._last_index, self._last_payload = last, record.payload
        segment, offset = record.position
        self._seek_points.setdefault((segment, offset // limits.WAL_SEEK_BYTES), (first, record.position))
        if not self.positions or self.positions[-1][1].segment != segment:
            self.positions.append((first, record.position))

    def last_entry(self) -> Entry | None:
        """Return the last entry, if there is one."""
        return log_records.decode_entries(self._last_payload)[-1] if self._last_payload else None

    def entries_after(self, index: int) -> Iterator[Entry]:
        """Read the entries after ``index`` from disk, one record at a time.

        Raises:
            DataDirError: a record has an unsupported format.
            StorageFailedError: a read failed.
        """
        if self._last_index <= index:
            return
        points = [*self.positions, *self._seek_points.values()]
        start = max((at for first, at in points if first <= index + 1), default=self.positions[0][1])
        overwrites = deque(self._overwrites)
        place = None
        for record_type, payload, position in self._wal.replay(start):
            if record_type != log_records.ENTRIES:
                continue
            place = _next_place(place, position)
            while overwrites and overwrites[0][0] <= place:
                overwrites.popleft()
            first, last = log_records.entries_span(payload)
            end = min(last + 1, overwrites[0][1]) if overwrites else last + 1
            if end > max(first, index + 1):
                try:
                    yield from log_records.decode_entries(payload)[max(0, index + 1 - first) : end - first]
                except log_records.RecordError as error:
                    raise _foreign(self._wal.directory, error) from error
