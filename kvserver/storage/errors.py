"""Storage errors, classified by the action they require.

``WalError`` and ``SnapshotError``: files are missing, foreign or in an unsupported format. ``CorruptionError``: durable
data has changed, and the node must not start from it. ``StorageFailedError``: a write or sync failed, so nothing more
may be acknowledged and the process must exit. ``DiskFullError``: the write can be retried once there is room. All are
subclasses of ``StartupError``, and their messages name the file and the fix.
"""

from __future__ import annotations

from kvserver.errors import DataDirError

RECOVERY_HINT = (
    "nothing was changed on disk. Restore this member from a snapshot or backup; in a cluster, remove it, "
    "delete its data directory and add it again. Without a backup or another member, 'kvserver salvage' saves what "
    "is left"
)
"""The recovery advice for a corrupt log."""


class WalError(DataDirError):
    """The log is missing, foreign or in an unsupported format, or does not contain the requested position."""


class CorruptionError(DataDirError):
    """Durable data in a log or snapshot has changed, or is missing from the middle.

    Attributes:
        path: The corrupt file.
        offset: The byte offset of the corruption.
        expected: A description of the expected data.
    """

    def __init__(self, path: str, offset: int, expected: str, found: str, hint: str = RECOVERY_HINT) -> None:
        super().__init__(f"{path}: corrupt at byte {offset}: expected {expected}, found {found}; {hint}")
        self.path = path
        self.offset = offset
        self.expected = expected
        self.found = found


class IncompleteDataError(DataDirError):
    """A file that may hold acknowledged writes is missing or was cut short."""

    def __init__(self, path: str, problem: str) -> None:
        super().__init__(
            f"{path} {problem}, so acknowledged writes may be lost. Put the whole file back if you can; {RECOVERY_HINT}"
        )


class StorageFailedError(DataDirError):
    """A disk operation failed. The log or snapshot that raised the error is permanently unusable.

    After a failed sync the state of the kernel's dirty pages is unknown, so a successful retry would prove nothing.
    """


class DiskFullError(DataDirError):
    """There is no room for the next log segment. The log is intact, and the write can be retried."""


class SnapshotError(DataDirError):
    """A snapshot is missing or in an unsupported format."""
