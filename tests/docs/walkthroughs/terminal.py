"""An interactive bash on a pseudo-terminal, so that Ctrl-C, Ctrl-Z and background jobs work as they do for a reader."""

from __future__ import annotations

import os
import re
import select
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from tests.support.waiting import until

PROMPT = "\x01"
COLOUR = re.compile(r"\x1b\[[\d;]*m")
INCIDENTAL = re.compile(r"\[\d\][+-]? .*|creating a new, empty store .*|")
"""Lines that pages omit: the shell's job notices, the warning about a new store, and blank lines."""


class Terminal:
    """A shell, and the lines that it has printed."""

    def __init__(self, directory: Path, environment: Mapping[str, str]) -> None:
        self._device, shell_side = os.openpty()
        self._output = b""
        self._commands = 0
        self._lines_read = 0
        # A test run in the background inherits an ignored SIGINT, which env resets.
        shell = "stty -echo; exec env --default-signal bash --norc --noediting +o history -i"
        self._shell = subprocess.Popen(
            ["setsid", "--ctty", "sh", "-c", shell],
            stdin=shell_side,
            stdout=shell_side,
            stderr=shell_side,
            cwd=directory,
            env={**environment, "PROMPT_COMMAND": f"PS1=; printf '{PROMPT}'", "TERM": "dumb"},
        )
        os.close(shell_side)

    def screen(self) -> str:
        """Return all output so far."""
        while select.select([self._device], [], [], 0)[0]:
            self._output += os.read(self._device, 65536)
        return COLOUR.sub("", self._output.decode(errors="replace"))

    def unread(self) -> list[str]:
        """Return the complete lines that have not been read, with single spaces between columns."""
        *complete, _ = self.screen().replace(PROMPT, "").split("\n")
        lines = [" ".join(line.split()) for line in complete]
        return [line for line in lines if not INCIDENTAL.fullmatch(line)][self._lines_read :]

    def mark_read(self, count: int) -> None:
        self._lines_read += count

    def wait_for_prompt(self) -> None:
        until(lambda: self.screen().count(PROMPT) > self._commands, "the last command is still running")

    def run(self, command: str) -> None:
        """Type a command at the next prompt."""
        self.wait_for_prompt()
        self._commands += 1
        self.press(f"{command}\n")

    def press(self, keys: str) -> None:
        os.write(self._device, keys.encode())

    def close(self) -> None:
        """Kill the shell and its jobs, which form one session."""
        for pid in [int(name) for name in os.listdir("/proc") if name.isdigit()]:
            with suppress(ProcessLookupError):
                if os.getsid(pid) == self._shell.pid:
                    os.kill(pid, signal.SIGKILL)
        self._shell.wait()
        os.close(self._device)
