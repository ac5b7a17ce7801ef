"""Makes files and directories durable, on every platform."""

from __future__ import annotations

import errno
import os
import sys

UNSUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY)
"""The errors of an operation that a file system lacks. On macOS, ENOTSUP and EOPNOTSUPP differ."""

_CANNOT_SYNC_DIRECTORY = (*UNSUPPORTED, errno.EACCES, errno.EPERM, errno.EBADF, errno.EISDIR)

if sys.platform == "win32":
    _FULL_FSYNC = 0
else:
    import fcntl

    _FULL_FSYNC: int = getattr(fcntl, "F_FULLFSYNC", 0)


def fsync(fd: int) -> None:
    """Sync a file or a directory. On macOS, ``os.fsync`` alone leaves the data in the drive's cache."""
    if _FULL_FSYNC:
        try:
            fcntl.fcntl(fd, _FULL_FSYNC)
        except OSError as error:
            # Fall back to fsync only if F_FULLFSYNC is unsupported. After a real I/O error, a successful fsync would
            # not prove that the data is on disk.
            if error.errno not in UNSUPPORTED:
                raise
        else:
            return
    os.fsync(fd)


def fdatasync(fd: int) -> None:
    """Sync a file's content, and skip its timestamps where the platform allows that."""
    if hasattr(os, "fdatasync") and not _FULL_FSYNC:
        os.fdatasync(fd)
    else:
        fsync(fd)


def sync_directory_if_possible(path: str | os.PathLike[str]) -> None:
    """Sync a directory. That is impossible on Windows, on some network shares, and without the right to read it.

    Raises:
        OSError: The sync is possible, but has failed.
    """
    if sys.platform == "win32":
        return
    try:
        fd = os.open(path, os.O_RDONLY)
        try:
            fsync(fd)
        finally:
            os.close(fd)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC_DIRECTORY:
            raise
