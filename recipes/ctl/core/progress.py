"""How far a command is, for those that take longer than two seconds."""

from __future__ import annotations

import time

from recipes.ctl.core.gotext import human_bytes
from recipes.ctl.core.invocation import Invocation

PATIENCE_SECONDS = 2.0
TERMINAL_SECONDS = 0.2
LOG_SECONDS = 10.0
"""Between two lines where no terminal can overwrite one: in the log of a scheduled job."""


class ProgressLine:
    """A line on standard error that grows: ``restored 120 MB of 2.1 GB (5%)``.

    Args:
        invocation: the command.
        done: what it does, as it is said of what is done.
    """

    def __init__(self, invocation: Invocation, done: str) -> None:
        self._stderr = invocation.stderr
        self._is_terminal = self._stderr.isatty()
        self._done = done
        self._next = time.monotonic() + PATIENCE_SECONDS
        self._shown = False

    def __call__(self, done_bytes: int, total_bytes: int) -> None:
        """Tell how many bytes of how many are done."""
        if self.is_due():
            share = 100 * done_bytes // max(1, total_bytes)
            self.tell(f"{human_bytes(done_bytes)} of {human_bytes(total_bytes)} ({share}%)")

    def is_due(self) -> bool:
        """Return whether it is time to tell something."""
        return time.monotonic() >= self._next

    def tell(self, how_much: str) -> None:
        """Tell how much is done."""
        self._next = time.monotonic() + (TERMINAL_SECONDS if self._is_terminal else LOG_SECONDS)
        self._write(f"{self._done} {how_much}")

    def _write(self, text: str) -> None:
        line = f"\r\x1b[K{text}" if self._is_terminal else f"{text}\n"
        self._stderr.write(line.encode())
        self._stderr.flush()
        self._shown = True

    def end(self) -> None:
        """Clear the line on a terminal: the command says itself how it ended."""
        if self._shown and self._is_terminal:
            self._write("")
