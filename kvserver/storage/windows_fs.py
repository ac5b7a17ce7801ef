"""The file system on Windows, for development and tests.

Files are flushed as elsewhere, but directories are not: what was acknowledged survives the end of the process, and
nothing is promised for a power loss. Files have the access rights of their directory.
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
"""Behind the holder's id in a lock file, since nobody else can read what is locked."""


class WindowsFile(OsFile):
    """A file whose reads and writes move its cursor first, one thread at a time."""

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
    """Opens files so that they can be renamed and removed meanwhile, as the log does with its segments."""

    def _open(self, path: str, flags: int) -> WindowsFile:
        return WindowsFile(windows.open_shared(path, flags))

    def fsync_dir(self, path: str) -> None:
        """Does nothing: Windows documents no way to do it."""
