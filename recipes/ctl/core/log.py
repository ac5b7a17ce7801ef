"""The log of long-running commands. A thread writes it, so a stalled reader cannot block lease renewal.

It buffers 10,000 lines, and drops further ones.
"""

from __future__ import annotations

import io
import select
import sys
import threading
from contextlib import suppress
from queue import SimpleQueue
from typing import BinaryIO

from kvserver.system.textfile import readable

PENDING_LINES_MAX = 10_000
"""Maximum lines queued for a stalled reader. Further lines are counted and dropped."""

FLUSH_SECONDS_MAX = 5.0
"""How long a stalled reader can delay the exit."""


class BackgroundLog(io.TextIOBase):
    """A text stream whose ``write`` never blocks or fails."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._pending: SimpleQueue[str | None] = SimpleQueue()
        self._dropped = 0
        self._writer = threading.Thread(target=self._write_pending, name="kvctl-log", daemon=True)
        self._writer.start()

    def write(self, text: str) -> int:
        """Queue a string, or drop it if the queue is full."""
        if self._pending.qsize() < PENDING_LINES_MAX:
            self._pending.put(text)
        else:
            self._dropped += 1
        return len(text)

    def close(self) -> None:
        """Wait for the queued lines to be written, up to ``FLUSH_SECONDS_MAX``."""
        if not self.closed:
            self._pending.put(None)
            self._writer.join(FLUSH_SECONDS_MAX)
            super().close()

    def _write_pending(self) -> None:
        reported = 0
        while (text := self._pending.get()) is not None:
            # Report the number of dropped lines once the backlog is written. The backlog counts as written even if one
            # item remains, because that item may be the None that ends this loop.
            if self._pending.qsize() <= 1 and (count := self._dropped - reported):
                reported += count
                text += f"{count} log lines were dropped: the reader of stderr was too slow\n"
            # Escape control characters, because log lines quote names and errors from the store.
            data = readable(text, keep="\n\t").encode()
            # A closed pipe or a full disk cannot be reported anywhere, so the line is dropped.
            with suppress(OSError):
                write_unbuffered(self._stream, data)


def write_unbuffered(stream: BinaryIO, data: bytes) -> None:
    """Write all data, bypassing the stream's buffer: other threads would block on its lock."""
    raw = getattr(stream, "raw", stream)
    while data:
        if (count := raw.write(data)) is not None:
            data = data[count:]
        elif sys.platform != "win32":
            # A program that shares the pipe has made it non-blocking, so wait until it is writable.
            select.select([], [raw], [])
