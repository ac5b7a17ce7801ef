"""Notices when a running server's files are moved, deleted, replaced or overwritten.

Users treat an embedded store like a file, and its server outlives the application. Without this check, the server would
acknowledge writes to a log that no longer has a name, or append at its old offset to a copy that was put back.

:class:`FileGuard` is the server's file system, so it knows what each path must hold:

- the same inode, for every file that the server has opened or locked;
- for a file that is not open for writing, the same size, and the same modification time or else the same first and
  last data (``touch`` is no change);
- for a file that is, the same size, the first bytes of the last write, and only zeros after that write. A WAL frame
  begins with a checksum of the whole log, so neither an older nor a newer copy passes.

The file itself is checked before each write, so that nothing is damaged. All files are checked after each sync, so that
nothing is acknowledged, and before each change to a directory.
"""

from __future__ import annotations

import os
import threading
import time
import zlib
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import NamedTuple, NoReturn

from kvserver import limits
from kvserver.storage import File, FileSystem, Lock, OsFileSystem, Volume
from kvserver.storage.fs import write_all

_HEAD_BYTES = 32
"""How much of a write is remembered. It covers the header of a WAL frame."""

_SAMPLE_BYTES = 65_536


def _fingerprint(path: str) -> tuple[int, int]:
    """Return where a file's last block of data is, and a checksum of that block and the first.

    Files are only appended to, so an older or newer copy ends differently. Reading all of one would delay writes.
    """
    with closing(OsFileSystem().open(path)) as file:
        end = max((end for _, end in file.written(0)), default=0)
        for offset in reversed(range(0, end, _SAMPLE_BYTES)):
            block = file.pread(_SAMPLE_BYTES, offset)
            if block != bytes(len(block)):
                return offset, zlib.crc32(file.pread(_SAMPLE_BYTES, 0) + block)
    return 0, 0


@dataclass(slots=True)
class _Known:
    """A file that belongs at a path. With a ``fingerprint``, its contents must not change either."""

    path: str
    status: os.stat_result
    fingerprint: tuple[int, int] | None

    def is_unchanged(self) -> bool:
        try:
            return self._matches(os.stat(self.path))
        except (FileNotFoundError, NotADirectoryError):
            return False

    def _matches(self, found: os.stat_result) -> bool:
        status = self.status
        if found.st_ino != status.st_ino or found.st_dev != status.st_dev:
            return False
        if self.fingerprint is None:
            return True
        if found.st_size != status.st_size:
            return False
        if found.st_mtime_ns == status.st_mtime_ns:
            return True
        is_touched = _fingerprint(self.path) == self.fingerprint
        if is_touched:
            self.status = found
        return is_touched


class _Write(NamedTuple):
    """Where a write began and ended, and its first bytes."""

    start: int
    end: int
    head: bytes


class FileGuard:
    """A ``FileSystem`` that gives up as soon as another process has changed its files. Thread-safe.

    Args:
        fs: The real file system.
        on_change: Gets the path of the changed file, on any thread, and ends the process.
        forbidden: A path whose appearance also counts as a change.
    """

    def __init__(self, fs: FileSystem, on_change: Callable[[str], NoReturn], forbidden: str) -> None:
        self._fs = fs
        self.on_change = on_change
        self._forbidden = forbidden
        self._mutex = threading.Lock()
        self._known: dict[str, _Known] = {}
        self._writable: set[_GuardedFile] = set()

    def watch(self, path: str, status: os.stat_result, *, is_sealed: bool = False) -> _Known:
        """Expect this file at the path from now on."""
        known = _Known(path, status, _fingerprint(path) if is_sealed else None)
        with self._mutex:
            self._known[path] = known
        return known

    def check(self) -> None:
        """Check everything, for a server that is not writing."""
        self.check_paths()
        with self._mutex:
            files = list(self._writable)
        for file in files:
            file.check_if_idle()

    def check_paths(self) -> None:
        """Check that every known file is in its place. Hot: called once per WAL batch."""
        with self._mutex:
            for known in self._known.values():
                if not known.is_unchanged():
                    self.on_change(known.path)
        if os.access(self._forbidden, os.F_OK):
            self.on_change(self._forbidden)

    def check_path(self, known: _Known) -> None:
        """Check that one file is in its place."""
        with self._mutex:
            if not known.is_unchanged():
                self.on_change(known.path)

    def closed(self, file: _GuardedFile, known: _Known) -> None:
        """Expect no further change to a file that was open for writing."""
        # A missing file is ignored here, because the next check reports it.
        with self._mutex, suppress(FileNotFoundError, NotADirectoryError):
            self._writable.discard(file)
            status = os.stat(known.path)
            if os.path.samestat(status, known.status):
                known.status = status
                known.fingerprint = _fingerprint(known.path)

    # -- FileSystem -----------------------------------------------------------------------------------------------

    def open(self, path: str, *, create: bool = False, write: bool = False) -> File:
        """See ``FileSystem``."""
        if not create and not write:
            if path not in self._known:
                self.watch(path, os.stat(path), is_sealed=True)
            return self._fs.open(path)
        self.check_paths()
        file = self._fs.open(path, create=create, write=write)
        guarded = _GuardedFile(file, self.watch(path, os.stat(path)), self)
        with self._mutex:
            self._writable.add(guarded)
        return guarded

    def mkdir(self, path: str) -> None:
        """See ``FileSystem``."""
        self.check_paths()
        self._fs.mkdir(path)

    def listdir(self, path: str) -> list[str]:
        """See ``FileSystem``."""
        return self._fs.listdir(path)

    def is_dir(self, path: str) -> bool:
        """See ``FileSystem``."""
        return self._fs.is_dir(path)

    def volume(self, directory: str, suffixes: tuple[str, ...] = ()) -> Volume:
        """See ``FileSystem``."""
        return self._fs.volume(directory, suffixes)

    def rename(self, source: str, target: str) -> None:
        """See ``FileSystem``."""
        self.check()
        with self._mutex:
            self._fs.rename(source, target)
            self._known.pop(target, None)
            if (known := self._known.pop(source, None)) is not None:
                known.path = target
                self._known[target] = known

    def unlink(self, path: str) -> None:
        """See ``FileSystem``."""
        self.check()
        with self._mutex:
            self._known.pop(path, None)
        # Unlink outside the mutex. Deleting a large file is slow, and WAL writes must not wait for it.
        self._fs.unlink(path)

    def fsync_dir(self, path: str) -> None:
        """See ``FileSystem``."""
        self._fs.fsync_dir(path)
        self.check_paths()

    def lock(self, path: str) -> Lock:
        """See ``FileSystem``."""
        self.check_paths()
        lock = self._fs.lock(path)
        self.watch(path, os.stat(path))
        return lock


class _GuardedFile:
    """A ``File`` that is open for appending. Of the buffers in one write, only the first may have data."""

    def __init__(self, file: File, known: _Known, guard: FileGuard) -> None:
        self._file = file
        self._known = known
        self._guard = guard
        self._busy = threading.Lock()
        self._is_closed = False
        self._size = file.size()
        self._previous: _Write | None = None
        self._last: _Write | None = None

    def check_if_idle(self) -> None:
        """Check the contents, unless another thread is writing, and therefore checks them itself."""
        if self._busy.acquire(blocking=False):
            try:
                if not self._is_closed:
                    self._check_contents()
            finally:
                self._busy.release()

    def _has(self, write: _Write | None) -> bool:
        return write is None or self._file.pread(len(write.head), write.start) == write.head

    def _check_contents(self) -> None:
        last = self._last
        has_more = last is not None and any(self._file.pread(8, last.end))
        if has_more or not self._has(last) or self._file.size() != self._size:
            self._guard.on_change(self._known.path)

    def _check_before_change(self) -> None:
        self._guard.check_path(self._known)
        self._check_contents()

    def _check_after_sync(self) -> None:
        last = self._last
        if not self._has(self._previous):
            # The previous write is no longer in the file, so another process has overwritten the file with a copy since
            # the last check. If the newest frame landed in that copy, zero the frame. It lies beyond the copy's end,
            # and would make the copy look corrupt.
            if last is not None and self._has(last):
                write_all(self._file, bytes(last.end - last.start), last.start)
                self._file.fdatasync()
            self._guard.on_change(self._known.path)
        self._check_contents()
        self._guard.check_paths()

    def pwritev(self, buffers: Sequence[bytes | memoryview], offset: int, *, durable: bool = False) -> int:
        with self._busy:
            self._check_before_change()
            written = self._file.pwritev(buffers, offset, durable=durable)
            data_bytes = min(written, len(buffers[0]))
            self._size = max(self._size, offset + written)
            self._previous = self._last
            self._last = _Write(offset, offset + data_bytes, bytes(buffers[0][: min(data_bytes, _HEAD_BYTES)]))
            if durable:
                self._check_after_sync()
            return written

    def fdatasync(self) -> None:
        with self._busy:
            self._file.fdatasync()
            self._check_after_sync()

    def preallocate(self, size: int) -> None:
        self._resize(self._file.preallocate, size)

    def truncate(self, size: int) -> None:
        self._resize(self._file.truncate, size)

    def _resize(self, resize: Callable[[int], None], size: int) -> None:
        with self._busy:
            self._check_before_change()
            try:
                resize(size)
            finally:
                # Read the actual size, because on a full disk the file may have grown only in part.
                self._size = self._file.size()

    def pread(self, size: int, offset: int) -> bytes:
        return self._file.pread(size, offset)

    def written(self, offset: int) -> list[tuple[int, int]]:
        return self._file.written(offset)

    def start_writeback(self, offset: int, size: int) -> None:
        self._file.start_writeback(offset, size)

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        with self._busy:
            if not self._is_closed:
                self._is_closed = True
                self._file.close()
                self._guard.closed(self, self._known)


def wait_until_quiet(directory: str) -> None:
    """Wait, for a bounded time, while another process seems to be copying or deleting a directory.

    A server that opened half a copy would cut off its incomplete tail, and append where the copy is about to write.
    """
    give_up_at = time.monotonic() + limits.EMBEDDED_QUIET_SECONDS_MAX
    changed_at = _last_change(directory)
    while time.monotonic() < give_up_at:
        age = max(0.0, time.time() - changed_at)
        if age >= limits.EMBEDDED_QUIET_SECONDS:
            return
        time.sleep(limits.EMBEDDED_QUIET_SECONDS - age)
        before = changed_at
        changed_at = _last_change(directory)
        # Stop if nothing changed during the sleep. Comparing the timestamps works even if the clock was set back.
        if changed_at == before:
            return


def _last_change(directory: str) -> float:
    """Return the newest change time in a tree. Unlike the modification time, no copy preserves it."""
    newest = 0.0
    for folder, _, names in os.walk(directory):
        for name in (os.curdir, *names):
            try:
                newest = max(newest, os.lstat(os.path.join(folder, name)).st_ctime)
            except FileNotFoundError:
                return time.time()
    return newest
