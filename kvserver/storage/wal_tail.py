"""The tail marker, which reveals that the newest WAL segment is missing or was cut short.

Each segment proves that its predecessor existed, but nothing in the log proves that the newest segment did. So an empty
file ``0-tail-<sequence, 16 hex digits>-<bytes>`` records that segment and its allocated size. All information is in the
name, so one rename updates it. The name sorts before those of the segments, so that a copy that goes by name includes
the marker even if it is interrupted.

The marker never claims more than is durable, and covers a segment before any write in it is acknowledged. Segments are
preallocated, so ordinary writes do not change it. In an older directory, the marker may be absent or lag.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from kvserver.storage.errors import IncompleteDataError
from kvserver.storage.fs import FileSystem, join
from kvserver.storage.wal_verification import SegmentReader

_NAME = re.compile(r"0-tail-([0-9a-f]{16})-(0|[1-9][0-9]*)")


class Tail(NamedTuple):
    """The newest segment's sequence number and size."""

    sequence: int
    size_bytes: int

    @property
    def name(self) -> str:
        """The marker's file name."""
        return f"0-tail-{self.sequence:016x}-{self.size_bytes}"

    def check_size(self, sequence: int, path: str, reader: SegmentReader) -> None:
        """Check the last segment, which ``reader`` has read. Losing only unused space is harmless.

        Raises:
            IncompleteDataError: The file was cut short where frames may have been.
        """
        if sequence == self.sequence and reader.size < self.size_bytes and not reader.has_unused_space:
            raise IncompleteDataError(path, f"was cut short from {self.size_bytes} to {reader.size} bytes")


NO_TAIL = Tail(0, 0)


def _markers(fs: FileSystem, directory: str) -> list[Tail]:
    """Return the markers in ascending order. There are several if one directory was copied over another."""
    matches = filter(None, map(_NAME.fullmatch, fs.listdir(directory)))
    return sorted(Tail(int(match[1], 16), int(match[2])) for match in matches)


def read_tail(fs: FileSystem, directory: str) -> Tail:
    """Return the recorded tail, or ``NO_TAIL``. Raises ``OSError``."""
    return max(_markers(fs, directory), default=NO_TAIL)


def record_tail(fs: FileSystem, directory: str, tail: Tail) -> None:
    """Durably record a segment whose name and size are already durable. Raises ``OSError``."""
    path = join(directory, tail.name)
    markers = _markers(fs, directory)
    if not markers:
        fs.open(path, create=True).close()
    for marker in markers:
        if marker != tail:
            fs.rename(join(directory, marker.name), path)
    fs.fsync_dir(directory)
