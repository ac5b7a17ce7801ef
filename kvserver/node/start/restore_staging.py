"""The temporary directories in which ``kvctl snapshot restore`` builds a member's files.

A partial data directory would look like an empty new member, so it is built as ``DATA-DIR.restoring`` and renamed when
it is complete. A directory that cannot be replaced, such as a mount point, is built in ``DATA-DIR/.restoring``, and the
contents are moved up. A ``--wal-dir`` outside the data directory is built as ``WAL-DIR.restoring``.

The rename that puts ``member`` in place comes last, and commits the restore. If a restore is interrupted before that,
the next one deletes what it has left, and nothing else.
"""

from __future__ import annotations

import errno
import os
import shutil
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from kvserver.errors import DataDirError
from kvserver.node.start.wal_pairing import MARK_PREFIX
from kvserver.storage import FileSystem
from kvserver.storage.wal import NEXT_NAME, SEGMENT_SUFFIX

UNFINISHED_SUFFIX = ".restoring"

_LOST_AND_FOUND = "lost+found"
_MARKS = f"{MARK_PREFIX}*"
_LOG_FILES = ("lock", NEXT_NAME, f"*{SEGMENT_SUFFIX}", "0-tail-*", _MARKS)


class Staging:
    """The temporary directories of one restore. The methods raise ``OSError`` if a file operation fails.

    Attributes:
        data_path: Where to build the data directory.
        wal_path: Where to build the log.
    """

    def __init__(self, fs: FileSystem, data_target: Path, wal_target: Path) -> None:
        if data_target.is_symlink() and data_target.is_dir():
            data_target = data_target.resolve()
        self._fs = fs
        self._data_target = data_target
        self._wal_target = wal_target
        self.data_path = _beside(data_target) if _can_be_replaced(data_target) else data_target / UNFINISHED_SUFFIX
        # Maps each temporary directory to its target, in the order in which they are moved.
        self._moves: dict[Path, Path] = {}
        if _is_inside(wal_target, data_target):
            self.wal_path = self.data_path / wal_target.resolve().relative_to(data_target.resolve())
        else:
            self.wal_path = _beside(wal_target)
            self._moves[self.wal_path] = wal_target
        self._moves[self.data_path] = data_target

    def prepare(self, source: Path) -> None:
        """Delete what an interrupted restore has left, and check that the targets are free.

        Raises:
            DataDirError: A target is not free, another restore is running, or the user's files are in the way.
        """
        if self._has_uncommitted_log():
            self._check_unused()
            self._fs.lock(str(self._wal_target / "lock")).release()
            os.renames(self._wal_target, self.wal_path)
            self._fs.fsync_dir(str(self.wal_path.parent))
        if self._data_target.exists() and not _is_empty(self._data_target):
            raise DataDirError(f'data-dir "{self._data_target}" not empty or could not be read')
        if self._wal_target.exists():
            raise DataDirError(f'wal-dir "{self._wal_target}" exists')
        check_outside(source, self._moves)
        for directory in filter(os.path.lexists, self._moves):
            for path in self._foreign_paths(directory):
                raise _in_the_way(path, directory)
        self._check_unused()
        # Delete what an interrupted restore left behind. If part of its log stayed, this restore would reopen that log
        # instead of reading the backup.
        for directory in filter(Path.exists, self._moves):
            shutil.rmtree(directory)

    def commit(self) -> None:
        """Durably move the finished directories to their targets."""
        for directory, target in self._moves.items():
            if directory.parent == target:
                for entry in sorted(directory.iterdir(), key=lambda entry: entry.name == "member"):
                    self._move(entry, target / entry.name)
            else:
                self._move(directory, target)

    def discard(self) -> None:
        """Delete the temporary directories, unless the next restore needs them to recognise an uncommitted log."""
        if not self._has_uncommitted_log():
            for directory in self._moves:
                shutil.rmtree(directory, ignore_errors=True)

    def _move(self, path: Path, target: Path) -> None:
        # Windows cannot replace an empty directory.
        if sys.platform == "win32" and target.is_dir():
            target.rmdir()
        path.rename(target)
        self._fs.fsync_dir(str(target.parent))

    def _check_unused(self) -> None:
        """Raise ``DataDirError`` if another restore holds the lock of the temporary data directory."""
        if (self.data_path / "member").is_dir():
            self._fs.lock(str(self.data_path / "member" / "lock")).release()

    def _has_uncommitted_log(self) -> bool:
        """Return whether the log is at its target, while the ``member`` that it is paired with is not."""
        # Unlike the methods of Path, os.path.isdir does not raise in an unreadable directory, which `prepare` reports.
        if not os.path.isdir(self.data_path / "member") or (self._data_target / "member").exists():
            return False
        marks = (self.data_path / "member").glob(_MARKS)
        is_paired = any((self._wal_target / mark.name).exists() for mark in marks)
        return is_paired and all(map(_is_log_file, self._wal_target.iterdir()))

    def _foreign_paths(self, path: Path) -> Iterator[Path]:
        """Yield the paths at or below ``path`` that a restore would not have created."""
        is_directory = path.is_dir() and not path.is_symlink()
        if is_directory and path == self.data_path / "member":
            return
        if is_directory and path in (self.data_path, self.wal_path, *self.wal_path.parents):
            for entry in path.iterdir():
                yield from self._foreign_paths(entry)
        elif path.parent != self.wal_path or not _is_log_file(path):
            yield path


def check_outside(source: Path, directories: Iterable[Path]) -> None:
    """Raise ``DataDirError`` if a backup is in one of the directories that its restore would delete."""
    for directory in directories:
        if _is_inside(source, directory):
            raise _in_the_way(source, directory)


def _in_the_way(path: Path, directory: Path) -> DataDirError:
    return DataDirError(f"the restore uses {directory} for temporary files, and would delete {path}; move it elsewhere")


def _beside(path: Path) -> Path:
    return path.parent / (path.name + UNFINISHED_SUFFIX)


def _is_inside(path: Path, directory: Path) -> bool:
    return path.resolve().is_relative_to(directory.resolve())


def _is_log_file(path: Path) -> bool:
    return any(map(path.match, _LOG_FILES))


def _is_empty(path: Path) -> bool:
    """Return whether a directory is readable, and has only what a new volume or a killed restore leaves in it."""
    try:
        return set(os.listdir(path)) <= {_LOST_AND_FOUND, UNFINISHED_SUFFIX}
    except OSError:
        return False


def _can_be_replaced(path: Path) -> bool:
    """Return whether a directory that is built beside ``path`` can be renamed to it."""
    if not path.is_dir():
        return True
    if not path.name or any(os.path.exists(path / name) for name in (_LOST_AND_FOUND, UNFINISHED_SUFFIX)):
        return False
    return os.access(path.parent, os.W_OK) and not _is_mount_point(path)


def _is_mount_point(path: Path) -> bool:
    # os.path.ismount compares devices, so it misses a bind mount within one file system. Linux never renames ".", so
    # this call changes nothing, but its error says whether the directory and its parent are on different mounts.
    if sys.platform == "linux":
        try:
            os.rename(f"{path}/.", f"{path}/../.")
        except OSError as error:
            if error.errno == errno.EXDEV:
                return True
    return os.path.ismount(path)
