"""The files, ports and processes of one scenario."""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import shutil
import sys
from collections.abc import Sequence
from importlib import import_module
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

from kvserver.__main__ import main as kvserver
from recipes.ctl.cli import main as kvctl
from tests.campaigns.power_loss.trace import stop_between_calls

SECONDS_MAX = 60

_PROGRAMS = {"kvserver": kvserver, "kvctl": kvctl}
_LAZY_MODULES = (
    "kvserver.cli",
    "kvserver.server",
    "kvserver.cluster.manager",
    "recipes.ctl.etcdctl.snapshot_files",
)


class Promise(NamedTuple):
    """Something that must survive a power loss: an acknowledged write, or a finished step, which has only a name."""

    name: str
    revision: int = 0
    checksum: int = 0


class Workspace:
    """Runs the real programs in forked processes, which saves the time of their imports.

    Attributes:
        home: The directory of all files.
        disk: The only directory that loses power.
        ports: The client port of each member. Its peer port is the next one.
    """

    def __init__(self, home: Path, ports: Sequence[int], *, is_traced: bool = False) -> None:
        self.home = home
        self.ports = ports
        self.disk = home / "disk"
        self.trace = home / "trace"
        self.promises = home / "promises"
        self.output = home / "output"
        self._is_traced = is_traced
        for module in _LAZY_MODULES:
            import_module(module)

    def start(self, program: str, *arguments: str) -> BaseProcess:
        """Start ``kvserver`` or ``kvctl``, which appends to the file ``output``."""

        def main() -> None:
            # Freeze the inherited objects, because a garbage collection in this forked process would copy all their
            # memory pages.
            gc.freeze()
            with self.output.open("ab") as output:
                os.dup2(output.fileno(), 1)
                os.dup2(output.fileno(), 2)
            # Make shutil copy with plain reads and writes, because data that the kernel copies between files is not in
            # the trace.
            vars(shutil).update(_USE_CP_SENDFILE=False, _USE_CP_COPY_FILE_RANGE=False)
            sys.argv = [program, *arguments]
            sys.exit(_PROGRAMS[program]())

        process = multiprocessing.get_context("fork").Process(target=main, daemon=True)
        process.start()
        return process

    def run(self, *command: str) -> None:
        """Run a program, and check that it succeeds."""
        process = self.start(*command)
        process.join(SECONDS_MAX)
        assert process.exitcode == 0, f"{' '.join(command[:3])} failed: {self.last_line()}"

    def last_line(self) -> str:
        """Return the last line that any program has printed."""
        return self.output.read_text().rstrip().rpartition("\n")[2]

    def kill(self, process: BaseProcess) -> None:
        """Kill a program, so that it cannot sync anything more."""
        if self._is_traced and process.is_alive():
            stop_between_calls(process.pid, self.trace)
        process.kill()
        process.join()

    def kill_all(self) -> None:
        """Kill the programs that are still running."""
        for process in multiprocessing.active_children():
            self.kill(process)

    def record(self, promise: Promise) -> None:
        """Put a promise into the trace, by writing it to a file."""
        with self.promises.open("a") as file:
            file.write(json.dumps(promise) + "\n")
