"""Progress reporting for commands that take longer than two seconds."""

from __future__ import annotations

import time

from recipes.ctl.core.gotext import human_bytes
from recipes.ctl.core.invocation import Invocation

DELAY_SECONDS = 2.0
TERMINAL_SECONDS = 0.2
LOG_SECONDS = 10.0
"""Interval between progress lines when stderr is not a terminal, as in the log of a scheduled job."""


class ProgressLine:
    """A progress line on standard error: ``restored 120 MB of 2.1 GB (5%)``.

    Args:
        invocation: The command.
        done: The past-tense verb that starts the line.
    """

    def __init__(self, invocation: Invocation, done: str) -> None:
        self._stderr = invocation.stderr
        self._is_terminal = self._stderr.isatty()
        self._done = done
        self._next = time.monotonic() + DELAY_SECONDS
        self._shown = False

    def __call__(self, done_bytes: int, total_bytes: int) -> None:
        """Report progress in bytes."""
        if self.is_due():
            share = 100 * done_bytes // max(1, total_bytes)
            self.report(f"{human_bytes(done_bytes)} of {human_bytes(total_bytes)} ({share}%)")

    def is_due(self) -> bool:
        """Return whether the next update is due."""
        return time.monotonic() >= self._next

    def report(self, how_much: str) -> None:
        """Print a progress update."""
        self._next = time.monotonic() + (TERMINAL_SECONDS if self._is_terminal else LOG_SECONDS)
        self._write(f"{self._done} {how_much}")

    def _write(self, text: str) -> None:
        line = f"\r\x1b[K{text}" if self._is_terminal else f"{text}\n"
        self._stderr.write(line.encode())
        self._stderr.flush()
        self._shown = True

    def end(self) -> None:
        """Clear the line on a terminal. The command prints its own result."""
        if self._shown and self._is_terminal:
            self._write("")
