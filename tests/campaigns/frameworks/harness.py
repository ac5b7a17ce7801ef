"""What the scenarios share: a server that can be killed, programs in process groups, and their journal."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.processes import NodeProcess
from tests.support.waiting import until

ROOT = Path(__file__).resolve().parents[3]
APPS = "tests.campaigns.frameworks.apps"


class Entry(NamedTuple):
    """A line of the journal; ``time`` is monotonic."""

    event: str
    value: Any
    pid: int
    time: float


class Harness:
    """The processes of one scenario. The cluster is down until ``node.start()``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.node = NodeProcess()
        self.programs: list[subprocess.Popen[bytes]] = []
        self._journal = directory / "journal"
        self._journal.touch()

    def run(self, *arguments: str, prefix: Sequence[str] = (), **environ: str) -> subprocess.Popen[bytes]:
        """Start ``python -m ARGUMENTS``; its output goes to a file in the directory."""
        environ |= {"KVCTL_ENDPOINTS": self.node.endpoint, "JOURNAL": str(self._journal), "HOME": str(self.directory)}
        with (self.directory / f"{len(self.programs)}.log").open("wb") as log:
            program = subprocess.Popen(
                [*prefix, sys.executable, "-m", *arguments],
                cwd=self.directory,
                env={**os.environ, "PYTHONPATH": str(ROOT), **environ},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.programs.append(program)
        return program

    def log_of(self, program: subprocess.Popen[bytes]) -> str:
        """Return a program's output so far."""
        return (self.directory / f"{self.programs.index(program)}.log").read_text(errors="replace")

    def kill(self, program: subprocess.Popen[bytes]) -> None:
        """Kill a program and its children."""
        if program.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)
            program.wait()
            # Remove the shared memory files that faketime leaves behind when it is killed.
            for name in ("faketime_shm", "sem.faketime_sem"):
                Path(f"/dev/shm/{name}_{program.pid}").unlink(missing_ok=True)

    def entries(self, event: str) -> list[Entry]:
        """Return the journal's entries of one kind, in order."""
        lines = self._journal.read_text().split("\n")[:-1]
        return [entry for line in lines if (entry := Entry(*json.loads(line))).event == event]

    def wait_for_more(self, event: str, count: int) -> None:
        """Wait for further entries of one kind."""
        wanted = len(self.entries(event)) + count
        until(lambda: len(self.entries(event)) >= wanted, f"no further {event!r} in the journal")


@contextmanager
def running_harness(directory: Path) -> Iterator[Harness]:
    """Yield a harness, and kill what still runs in it afterwards."""
    harness = Harness(directory)
    try:
        yield harness
    finally:
        for program in harness.programs:
            harness.kill(program)
        harness.node.close()
