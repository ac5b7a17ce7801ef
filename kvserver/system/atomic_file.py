"""Replaces a file atomically, also while other processes or machines do the same.

Each writer has its own temporary file, ``<name>.<random>.part``, so the last one to finish wins with a complete file.
A writer locks that file. The next writer deletes the unlocked ones, which killed processes have left behind.

On a share whose locks do not reach other machines, that can delete the file of a live writer. Its rename then fails,
and the destination stays intact.
"""

from __future__ import annotations

import os
import re
import sys
import time
from contextlib import suppress
from typing import BinaryIO, Self

from kvserver.system import disk_sync

ABANDONED_SECONDS = 600
"""Where files cannot be locked, a temporary file counts as a leftover once it has not changed for this long."""


class AtomicFile:
    """The next content of a file. Leaving its ``with`` block without :meth:`commit` discards it.

    Args:
        is_hidden: Whether the temporary file's name starts with a dot, so that readers of the directory skip it.

    Attributes:
        file: The temporary file to write to.
    """

    def __init__(self, path: str | os.PathLike[str], mode: int = 0o600, *, is_hidden: bool = False) -> None:
        self._path = os.fspath(path)
        directory, name = os.path.split(self._path)
        prefix = os.path.join(directory, f".{name}") if is_hidden else self._path
        _remove_leftovers(prefix)
        self._temporary, self.file = _create_temporary(prefix, mode)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        try:
            self.file.close()
        finally:
            with suppress(FileNotFoundError):
                os.unlink(self._temporary)

    def commit(self) -> None:
        """Sync the content, and durably rename it into place."""
        self.file.flush()
        # Sync before the rename, or a power loss could replace the old file with an empty one.
        disk_sync.fsync(self.file.fileno())
        try:
            # Rename while the file is still open and locked, so that no other writer deletes it as a leftover.
            os.replace(self._temporary, self._path)
        except OSError:
            # Retry with the file closed. An open file cannot be renamed on Windows, or in some folders that a Windows
            # host shares with other systems.
            self.file.close()
            os.replace(self._temporary, self._path)
        disk_sync.sync_directory_if_possible(os.path.dirname(self._path) or os.curdir)


def _create_temporary(prefix: str, mode: int) -> tuple[str, BinaryIO]:
    while True:
        temporary = f"{prefix}.{os.urandom(6).hex()}.part"
        file = open(temporary, "xb", opener=lambda name, flags: _create(name, flags, mode))  # noqa: SIM115
        is_locked = _try_lock(file)
        if is_locked is None or (is_locked and os.path.exists(temporary)):
            return temporary, file
        # Before this writer could lock the new file, another writer mistook the file for a dead writer's leftover.
        # Retry with a new name.
        file.close()


def _create(path: str, flags: int, mode: int) -> int:
    # Windows ignores the mode, and would give a private key the permissions of its directory.
    if sys.platform == "win32" and not mode & 0o077:
        from kvserver.system import windows

        return windows.create_private_file(path)
    return os.open(path, flags, mode)


def _remove_leftovers(prefix: str) -> None:
    """Delete the temporary files of dead writers. A lack of permission for that must not prevent the write."""
    directory, name = os.path.split(prefix)
    pattern = re.compile(re.escape(name) + r"\.[0-9a-f]{12}\.part")
    with suppress(OSError):
        for found in filter(pattern.fullmatch, os.listdir(directory or ".")):
            with suppress(OSError):
                _remove_if_abandoned(os.path.join(directory, found))


def _remove_if_abandoned(temporary: str) -> None:
    with open(temporary, "r+b") as file:
        is_locked = _try_lock(file)
        if is_locked:
            os.unlink(temporary)
    if is_locked is None and time.time() - os.path.getmtime(temporary) > ABANDONED_SECONDS:
        os.unlink(temporary)


def _try_lock(file: BinaryIO) -> bool | None:
    """Lock a file until it is closed. Return False if another writer has the lock, and None if there are no locks."""
    if sys.platform == "win32":
        return None
    import fcntl

    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return None
    return True
