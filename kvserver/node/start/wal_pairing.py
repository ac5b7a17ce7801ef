"""Whether a data directory and a log belong together: ``--wal-dir`` can name any log, or a disk that is not mounted.

Ids of cluster and member do not tell, since equal flags give equal ids. So both directories get a *mark*: an empty file
``pair-<random id>-<checksum of the log's metadata>``. It is all name, so a crash leaves it whole or not at all, and it
moves with its directory. Releases up to 0.2.0 neither write nor notice it.

A new member makes, each durable before the next: ``member/founding``, ``member/snap``, its initial snapshot if it has
one, the log, the mark of the data directory, the mark of the log. A start goes on from any of these steps. Directories
without a common mark are judged by what they hold, and marked when the member has been found to fit its flags.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Sequence
from pathlib import Path
from secrets import token_hex

from kvserver.errors import DataDirError
from kvserver.node.core.state_machine import StateHeader
from kvserver.storage import CorruptionError, FileSystem, SnapshotInfo, Snapshotter, Wal

log = logging.getLogger("kvserver.node.start.pairing")

MARK_PREFIX = "pair-"

SUPERSEDED = MARK_PREFIX + "superseded"
"""The mark of a log that was left in the data directory when the member went on with a copy."""

FOUNDING = "founding"
"""Tells a data directory whose log was never made from one of an earlier release whose log is missing."""

FOUNDING_TERM = 1
"""The term of a snapshot that a cluster begins with. The first leader has the next one."""


class Pairing:
    """The marks of a locked data directory and of the log that it was given. The checks change nothing.

    Attributes:
        mark: what both have after :meth:`confirm`; unlike its ids, no other member has the same.
    """

    def __init__(self, fs: FileSystem, data_path: Path, wal_path: Path) -> None:
        self._fs = fs
        self._data_path = data_path
        self._wal_path = wal_path
        self._member_path = data_path / "member"
        self._snap_path = self._member_path / "snap"
        self._inner_path = self._member_path / "wal"
        self._data_marks = self._marks(self._member_path)
        self.mark = ""

    def check_without_log(self) -> None:
        """Refuse to begin anew in a data directory that has had a log.

        Raises:
            DataDirError: it has had one.
        """
        if Wal.exists(self._fs, str(self._inner_path)):
            raise DataDirError(
                f"--wal-dir={self._wal_path} holds no log, and --data-dir={self._data_path} has one of its own: start "
                f"without --wal-dir, or move all files of {self._inner_path} there; if they were copied before, mount "
                "that disk"
            )
        names = self._names(self._member_path)
        never_served = FOUNDING in names or "wal" in names or "lock" in self._names(self._wal_path)
        # The terms count too: an earlier release may have served here, and left FOUNDING as it was.
        has_data = any(FOUNDING not in names or info.term != FOUNDING_TERM for info in self._snapshots())
        if self._data_marks or has_data or ("snap" in names and not never_served):
            raise DataDirError(
                f"--data-dir={self._data_path} has been used, but {self._wal_path} holds no log: mount its disk, or "
                "name the log with --wal-dir; if it is lost, restore a backup or begin anew in an empty --data-dir"
            )

    def begin(self) -> None:
        """Prepare both directories for a new log, after :meth:`check_without_log`."""
        for info in self._snapshots():
            self._fs.unlink(str(self._snap_path / info.name))
            self._fs.fsync_dir(str(self._snap_path))
            log.warning("a start with --initial-snapshot was interrupted: removed its %s, beginning anew", info.name)
        self._set_mark(self._wal_path, None)
        self._create(self._member_path, FOUNDING)

    def check(self, metadata: bytes, cluster_id: int) -> None:
        """Refuse a log that is not the data directory's.

        Args:
            metadata: the log's.
            cluster_id: what that says.

        Raises:
            DataDirError: names both, and why they do not belong together.
        """
        log_marks = self._marks(self._wal_path)
        checksum = f"-{zlib.crc32(metadata):08x}"
        fitting = {mark for mark in self._data_marks or log_marks if mark.endswith(checksum)}
        common = fitting & self._data_marks & log_marks
        if not common and (reason := self._by_contents(metadata, cluster_id) or self._by_marks(log_marks, fitting)):
            raise DataDirError(
                f"--data-dir={self._data_path} and the log in {self._wal_path} do not belong together: {reason}. No "
                "data was changed. Check --data-dir and --wal-dir, and that their disks are mounted; a restored "
                "member needs the --wal-dir that the restore was given or none, a new member an empty one"
            )
        self.mark = min(common or fitting or {MARK_PREFIX + token_hex(8) + checksum})

    @property
    def random_id(self) -> str:
        """The hexadecimal digits of the mark that were drawn for this member."""
        return self.mark.split("-")[1]

    @property
    def is_certain(self) -> bool:
        """Whether the two are known to belong together, beyond that nothing speaks against it."""
        return self._wal_path == self._inner_path or self.mark in self._marks(self._wal_path)

    def confirm(self) -> None:
        """Mark both directories, durably, after :meth:`check`."""
        self._set_mark(self._member_path, self.mark)
        self._set_mark(self._wal_path, self.mark)
        if self._has_second_log():
            self._set_mark(self._inner_path, SUPERSEDED)
            log.warning("%s holds an old log that is not used: the log is in %s", self._inner_path, self._wal_path)

    def _by_marks(self, log_marks: set[str], fitting: set[str]) -> str | None:
        """Return what speaks against two directories that have no mark in common."""
        if SUPERSEDED in log_marks:
            return "the member went on with a copy of this log in another --wal-dir"
        if log_marks and (self._data_marks or self._wal_path != self._inner_path):
            return f"the log was used with another data directory (its file {min(log_marks)} says so)"
        if self._data_marks and (not fitting or fitting & self._marks(self._inner_path)):
            return f"the data directory was used with another log (its file member/{min(self._data_marks)} says so)"
        return None

    def _by_contents(self, metadata: bytes, cluster_id: int) -> str | None:
        """Return what speaks against the two, apart from marks."""
        if not self._fs.is_dir(str(self._snap_path)):
            return None if self._wal_path == self._inner_path else "the data directory is new, and the log is not"
        snapshotter = self._snapshotter()
        snapshots = snapshotter.list()
        for info in snapshots:
            try:
                header = StateHeader.decode(next(snapshotter.open(info), b""), str(self._snap_path / info.name))
            except CorruptionError:
                continue  # it tells nothing; reading back reports it if it is needed
            if header.cluster_id != cluster_id:
                return f"the snapshot is of cluster {header.cluster_id:x}, the log of cluster {cluster_id:x}"
        if not snapshots and self._has_second_log() and Wal.open(self._fs, str(self._inner_path)).metadata != metadata:
            return f"the data directory has the log of another member in {self._inner_path}"
        return None

    def _has_second_log(self) -> bool:
        """Return whether the data directory holds a log beside the one in use, whose lock this process has."""
        if self._wal_path == self._inner_path or not Wal.exists(self._fs, str(self._inner_path)):
            return False
        try:
            self._fs.lock(str(self._inner_path / "lock")).release()
        except DataDirError:
            return False  # the same directory, by a link or a mount
        return True

    def _snapshots(self) -> Sequence[SnapshotInfo]:
        return self._snapshotter().list() if self._fs.is_dir(str(self._snap_path)) else ()

    def _snapshotter(self) -> Snapshotter:
        return Snapshotter(self._fs, str(self._snap_path), read_only=True)

    def _names(self, directory: Path) -> list[str]:
        return self._fs.listdir(str(directory)) if self._fs.is_dir(str(directory)) else []

    def _marks(self, directory: Path) -> set[str]:
        return {name for name in self._names(directory) if name.startswith(MARK_PREFIX)}

    def _create(self, directory: Path, name: str) -> None:
        if name not in self._names(directory):
            self._fs.open(str(directory / name), create=True).close()
        self._fs.fsync_dir(str(directory))  # also if it is there: its process may have been killed before the sync

    def _set_mark(self, directory: Path, mark: str | None) -> None:
        """Leave a directory with just this mark, or with none."""
        if mark is not None:
            self._create(directory, mark)
        for name in self._names(directory):
            if name != mark and (name == FOUNDING or name.startswith(MARK_PREFIX)):
                self._fs.unlink(str(directory / name))
                self._fs.fsync_dir(str(directory))
