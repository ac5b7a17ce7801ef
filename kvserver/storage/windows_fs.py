"""The Windows file system implementation, for development and tests. It is imported only on Windows.

Files are flushed but directories are not, so acknowledged writes survive a process crash but not necessarily a power
loss. Files inherit the permissions of their directory.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import os
import threading
from collections.abc import Sequence

from kvserver.storage.fs import OsFile, OsFileSystem
from kvserver.system import windows

_LOCKED_BYTE = 1024
"""The byte to lock. It is past the holder's PID, because other processes cannot read locked bytes."""


class WindowsFile(OsFile):
    """A file that emulates positional I/O by seeking under a lock."""

    __slots__ = ("_cursor",)

    def __init__(self, fd: int) -> None:
        super().__init__(fd)
        self._cursor = threading.Lock()

    def _read(self, size: int, offset: int) -> bytes:
        with self._cursor:
            os.lseek(self._fd, offset, os.SEEK_SET)
            return os.read(self._fd, size)

    def pwritev(self, buffers: Sequence[bytes | memoryview], offset: int, *, durable: bool = False) -> int:
        with self._cursor:
            os.lseek(self._fd, offset, os.SEEK_SET)
            taken = os.write(self._fd, b"".join(buffers))
        if durable:
            self.fdatasync()
        return taken

    def fdatasync(self) -> None:
        os.fsync(self._fd)

    def truncate(self, size: int) -> None:
        with self._cursor:
            os.lseek(self._fd, size, os.SEEK_SET)
            windows.end_file_at_cursor(self._fd)

    def try_lock(self) -> bool:
        return windows.try_lock_byte(self._fd, _LOCKED_BYTE)


class WindowsFileSystem(OsFileSystem):
    """Opens files so that they can be renamed and removed while open, as the WAL requires."""

    def _open(self, path: str, flags: int) -> WindowsFile:
        return WindowsFile(windows.open_shared(path, flags))

    def fsync_dir(self, path: str) -> None:
        """Do nothing. Windows has no documented way to sync a directory."""
