"""Makes the sync of one real directory fail."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager
from pathlib import Path
from unittest import mock

from kvserver.system import disk_sync


def failing_sync(directory: Path, code: int) -> AbstractContextManager[object]:
    """Return a context in which syncing ``directory`` fails with this errno, and other syncs do nothing."""

    def fsync(fd: int) -> None:
        if directory.exists() and os.path.samestat(os.fstat(fd), directory.stat()):
            raise OSError(code, os.strerror(code))

    return mock.patch.object(disk_sync, "fsync", fsync)
