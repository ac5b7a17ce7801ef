"""Shared and exclusive file locks that the kernel releases when their holders die.

A lock belongs to the open file, not to the process. A child that inherits the descriptor holds the lock too, and it is
released when the last copy is closed.
"""

from __future__ import annotations

import errno
import os
import sys
from contextlib import ExitStack, suppress
from io import FileIO

_UNSUPPORTED = (errno.EBADF, errno.EINVAL, errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP)


def try_lock(path: str, *, shared: bool) -> FileIO | None:
    """Open or create a file and lock it until it is closed. Return None if a conflicting lock is held."""
    if sys.platform == "win32":
        from kvserver.system import windows

        descriptor = windows.open_locked(path, shared=shared)
        return None if descriptor is None else FileIO(descriptor)
    import fcntl

    file = FileIO(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600))
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    except BaseException:
        file.close()
        raise
    return file


def try_lock_directory(path: str) -> ExitStack | None:
    """Lock a directory exclusively until the result is closed. Return None if it is already locked.

    Unlike a lock file, it cannot be deleted without its contents. Where directories cannot be locked, as on Windows and
    some network file systems, this always succeeds.
    """
    if sys.platform == "win32":
        return ExitStack()
    import fcntl

    with ExitStack() as held:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        held.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return None
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        return held.pop_all()


def try_lock_temporary(path: str) -> ExitStack | None:
    """Hold an exclusive lock file until the result is closed, and then delete it. Return None if it is locked.

    On a file system without locks, this always succeeds. So it does if the file belongs to another user, because one
    that a killed process has left would otherwise block this user forever.
    """
    with ExitStack() as held:
        try:
            file = try_lock(path, shared=False)
        except OSError as error:
            if error.errno not in (*_UNSUPPORTED, errno.EACCES):
                raise
            _delete(path)
            return ExitStack()
        if file is None:
            return None
        # `held` runs its callbacks in reverse order. On Windows, the order below closes the file before deleting it,
        # because Windows cannot delete an open file.
        if sys.platform == "win32":
            held.callback(_delete, path)
            held.enter_context(file)
        else:
            held.enter_context(file)
            # Give up if the previous holder has deleted the file since this process opened it. A lock on a deleted file
            # excludes no other process.
            if not is_at(file.fileno(), path):
                return None
            held.callback(_delete, path)
        return held.pop_all()


def _delete(path: str) -> None:
    # A lock file that cannot be deleted is harmless, because the next holder reuses it.
    with suppress(FileNotFoundError, PermissionError):
        os.unlink(path)


def is_at(file: int | os.stat_result, path: str) -> bool:
    """Return whether an open file is still at a path. The lock on a deleted or moved file excludes no newcomer.

    Args:
        file: Its descriptor or its status.
    """
    try:
        return os.path.samestat(os.fstat(file) if isinstance(file, int) else file, os.stat(path))
    except (FileNotFoundError, NotADirectoryError):
        return False
