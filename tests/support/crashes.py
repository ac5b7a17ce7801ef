"""A pytest plugin for processes that die by a fault in C code: those that run tests, and the servers that tests start.

Any such end fails the run, whatever becomes of the test. The stacks of all threads stand in the summary.
"""

from __future__ import annotations

import faulthandler
import os
import tempfile
from pathlib import Path

import pytest

from tests.support.processes import CRASHES_VARIABLE


class Crashes:
    """Collects what is written about processes that died."""

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="crashes-")
        os.environ[CRASHES_VARIABLE] = self._directory.name

    def _reports(self) -> list[Path]:
        return [file for file in sorted(Path(self._directory.name).iterdir()) if file.stat().st_size]

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Fail the run if a process died."""
        if self._reports():
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Show what was written."""
        for file in self._reports():
            terminalreporter.section(f"the process {file.name} died, which fails the run", sep="=", red=True)
            terminalreporter.write_line(file.read_text(errors="replace"))

    def pytest_unconfigure(self) -> None:
        """Remove the files."""
        self._directory.cleanup()


def pytest_configure(config: pytest.Config) -> None:
    """Watch over the processes; no other one takes the place of a worker that died."""
    if not hasattr(config, "workerinput"):
        config.option.maxworkerrestart = "0"
        config.pluginmanager.register(Crashes())


def pytest_sessionstart(session: pytest.Session) -> None:
    """Let a worker write its stacks where they are looked for; pytest has them go to the standard error."""
    worker = getattr(session.config, "workerinput", {}).get("workerid")
    if worker is not None:
        stacks = Path(os.environ[CRASHES_VARIABLE], worker)
        # The file stays open for the life of the process.
        faulthandler.enable(file=os.open(stacks, os.O_WRONLY | os.O_CREAT))
