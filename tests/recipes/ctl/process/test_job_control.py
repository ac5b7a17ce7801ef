"""Ctrl-C and Ctrl-Z, typed into bash on a terminal."""

from __future__ import annotations

import os
import re
import select
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.recipes.ctl.process.host import HOST
from tests.recipes.ctl.process.launching import STEP_SECONDS
from tests.support import waiting
from tests.support.platforms import needs_linux

pytestmark = [pytest.mark.slow, pytest.mark.processes, needs_linux("setsid and /proc")]

READER = "$HOST sh -c 'echo pid=$$; exec sed -u s/^/got-/'"
SLEEPER = "$HOST sh -c 'echo pid=$$; exec sleep 200' </dev/null"


class Keyboard:
    def __init__(self, terminal: int) -> None:
        self._terminal = terminal
        self._screen = ""

    def type(self, keys: str, until: str) -> re.Match[str]:
        os.write(self._terminal, keys.encode())
        while not (found := re.search(until, self._screen, re.DOTALL)):
            assert select.select([self._terminal], [], [], STEP_SECONDS)[0], self._screen
            self._screen += os.read(self._terminal, 4096).decode()
        self._screen = self._screen[found.end() :]
        return found

    def start(self, command: str) -> str:
        return self.type(f"{command}\n", r"pid=(\d+)\r")[1]


@pytest.fixture
def keyboard() -> Iterator[Keyboard]:
    ours, theirs = os.openpty()
    command = ["env", "--default-signal", "setsid", "--ctty", "bash", "--norc", "--noediting", "-ib"]
    environ = {**os.environ, "PS1": "ready> ", "HOST": " ".join(HOST), "HISTFILE": "", "LC_ALL": "C"}
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environ):
        os.close(theirs)
        try:
            keyboard = Keyboard(ours)
            keyboard.type("", "ready> ")
            yield keyboard
        finally:
            os.close(ours)


def reaches(pid: str, state: str) -> None:
    waiting.until(lambda: Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] == state)


@pytest.mark.parametrize("command", [READER, f"{READER} | cat", SLEEPER])
def test_program_run_by_kvctl_suspends_on_ctrl_z_resumes_on_fg_and_exits_on_ctrl_c(
    keyboard: Keyboard, command: str
) -> None:
    pid = keyboard.start(command)
    for _ in range(2):
        if command != SLEEPER:
            keyboard.type("line\n", "got-line")
        keyboard.type("\x1a", "Stopped.*ready> ")
        reaches(pid, "T")
        keyboard.type("fg\n", "HOST")
        reaches(pid, "S")
    keyboard.type("\x03", "ready> ")
    assert not Path(f"/proc/{pid}").exists()


def test_program_run_by_kvctl_in_the_background_is_suspended_on_terminal_read_until_fg(keyboard: Keyboard) -> None:
    keyboard.type(f"{READER} &\n", "Stopped")
    keyboard.type("fg\nline\n", "got-line")
    keyboard.type("\x04", "ready> ")


def test_shell_script_that_calls_kvctl_gets_the_terminal_back_and_exits_on_ctrl_c(keyboard: Keyboard) -> None:
    keyboard.start("bash -c " + shlex.quote(f"{READER}; read word; echo own-$word; {READER}; exit 7"))
    keyboard.type("one\n", "got-one")
    keyboard.type("\x04two\n", "own-two")
    keyboard.type("three\n", "got-three")
    keyboard.type("\x03", "ready> ")
    assert keyboard.type("echo code=$?\n", r"code=(\d+)\r")[1] == "130"
