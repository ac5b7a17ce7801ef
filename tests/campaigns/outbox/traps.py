"""Stops a process at a chosen point in its work, which a signal at a random time would rarely hit.

The campaign arms a trap by creating a file. The first process that reaches the point renames that file, and sends
itself SIGSTOP. The campaign then kills or resumes it. At the points for timeouts, only the handler waits instead.
"""

from __future__ import annotations

import os
import signal
import threading
from enum import StrEnum
from pathlib import Path


class Point(StrEnum):
    """Where a process can be stopped."""

    WRITER_BEFORE_COMMIT = "writer before its commit"
    WRITER_AFTER_COMMIT = "writer after its commit"
    WORKER_BEFORE_COMMIT = "worker before a request's commit"
    RELAY_BEFORE_TXN = "relay between its read and its txn"
    RELAY_AFTER_TXN = "relay between its txn and its delete"
    CONSUMER_BEFORE_COMMIT = "consumer between its claim and its commit"
    CONSUMER_AFTER_COMMIT = "consumer between its commit and its ack"
    BLOCKING_TIMEOUT = "timed out: blocking consumer after its claim"
    ASYNC_TIMEOUT = "timed out: async consumer after its claim"


class Traps:
    """The traps of one campaign."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def arm(self, point: Point) -> None:
        """Have the next process that reaches a point stop there."""
        (self._directory / point.name).touch()

    def spring(self, point: Point) -> bool:
        """Return whether the trap was armed. It is then no longer."""
        try:
            (self._directory / point.name).rename(self._directory / f"{point.name}.{os.getpid()}")
        except FileNotFoundError:
            return False
        return True

    def reach(self, point: Point) -> None:
        """Stop this process if the trap is armed."""
        if self.spring(point):
            # Signal this thread. Another thread could handle a signal to the process, while this one runs past the
            # trap.
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)

    def collect(self, point: Point) -> int | None:
        """Return the id of the process that has sprung a trap, if one has, and remove the trap."""
        for file in self._directory.glob(f"{point.name}.*"):
            file.unlink()
            return int(file.suffix.removeprefix("."))
        return None
