"""Many runs, in a folder that outlasts the command.

The folder holds a copy of the server's code, so that all runs judge the same; ``results.jsonl`` with a line for each
run; and for each run that failed, the members' logs and data and the clients' histories.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Generator
from dataclasses import asdict
from pathlib import Path

from tests import CACHE
from tests.compatibility.foreign.robustness.planted import BUGS
from tests.compatibility.foreign.robustness.results import FAILING, RunResult

HERE = Path(__file__).parent
ROOT = HERE.parents[3]

UNCOUNTED_IN_A_ROW_MAX = 20
"""After so many runs without a clean one, more of them will not help."""


def folder_of_this_code() -> Path:
    """Return the folder for a campaign on the server and the test as they are now."""
    sources = sorted([*(ROOT / "kvserver").rglob("*.py"), *HERE.glob("*.go"), HERE / "go.mod"])
    return CACHE / "robustness" / hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()[:12]


def results_in(folder: Path) -> list[RunResult]:
    """Return the results that a campaign has so far."""
    journal = folder / "results.jsonl"
    return [RunResult(**json.loads(line)) for line in journal.read_text().splitlines()] if journal.exists() else []


class RobustnessRun:
    """A run under way, in a process and a folder of its own."""

    def __init__(self, command: list[str], folder: Path, number: int) -> None:
        self.folder = folder
        self._number = number
        if folder.exists():
            shutil.rmtree(folder)
        folder.mkdir()
        with (folder / "run.log").open("wb") as log:
            # Start the run in its own session, so that Ctrl-C reaches only the campaign. Otherwise, the campaign could
            # mistake an interrupted run for a failure.
            self.process = subprocess.Popen(
                [*command, f"-folder={folder}", f"-number={number}", "-test.v", "-test.timeout=10m"],
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def result(self) -> RunResult:
        """Wait for the end, and return what became of the run."""
        code = self.process.wait()
        written = self.folder / "result.json"
        if not written.exists():
            return RunResult(self._number, error=f"exit code {code} without a result, see {self.folder / 'run.log'}")
        return RunResult(self._number, **json.loads(written.read_text()))

    def discard(self) -> None:
        """End the run with its members, and remove its files."""
        self.process.terminate()
        self.process.wait()
        shutil.rmtree(self.folder)


class RobustnessCampaign:
    """Begins a campaign in ``folder``, or goes on with the one there; ``program`` is the compiled Go test."""

    def __init__(self, folder: Path, program: str) -> None:
        self._folder = folder
        self._program = program
        self._code = folder / "code"
        if not self._code.exists():
            part = folder / "code.part"
            shutil.copytree(ROOT / "kvserver", part / "kvserver", dirs_exist_ok=True)
            part.rename(self._code)

    def _command(self, name: str, server: list[str], fault: str) -> list[str]:
        programs = self._folder / "programs" / name
        programs.mkdir(parents=True, exist_ok=True)
        python = ["env", f"PYTHONPATH={self._code}", f"PYTHONPYCACHEPREFIX={CACHE / 'compiled'}", sys.executable, "-P"]
        for program, arguments in {"etcd": server, "persisted": [str(HERE / "persisted.py")]}.items():
            (programs / program).write_text(f'#!/bin/sh\nexec {shlex.join([*python, *arguments])} "$@"\n')
            (programs / program).chmod(0o755)
        return [self._program, f"-programs={programs}", f"-fault={fault}"]

    def catches(self, bug: str) -> bool:
        """Run members with a planted bug, and return whether the check for it failed."""
        command = self._command(bug, [str(HERE / "planted.py"), bug], "cut-follower")
        run = RobustnessRun(command, self._folder / bug, 2)
        try:
            result = run.result()
        except KeyboardInterrupt:
            run.discard()
            raise
        check = BUGS[bug].check
        if not result.violates(check):
            print(f"planted bug {bug}: NOT CAUGHT, see {run.folder}: {result}", flush=True)
            return False
        print(f"planted bug {bug}: caught; {check}: {result.checks[check].partition(' - ')[0]}", flush=True)
        run.discard()
        return True

    def run(self, runs: int, jobs: int, fault: str = "") -> Generator[RunResult, None, None]:
        """Yield each result once it is written down, until the campaign has ``runs`` clean ones or gets no more."""
        command = self._command("kvserver", ["-m", "kvserver"], fault)
        earlier = results_in(self._folder)
        taken = {result.number for result in earlier}
        numbers = (number for number in itertools.count() if number not in taken)
        missing = runs - sum(result.verdict == "clean" for result in earlier)
        uncounted = 0
        running: list[RobustnessRun] = []
        try:
            while running or (missing > 0 and uncounted < UNCOUNTED_IN_A_ROW_MAX):
                if len(running) < min(jobs, missing) and uncounted < UNCOUNTED_IN_A_ROW_MAX:
                    number = next(numbers)
                    running.append(RobustnessRun(command, self._folder / f"run-{number}", number))
                time.sleep(0.1)
                for run in [run for run in running if run.process.poll() is not None]:
                    running.remove(run)
                    result = run.result()
                    with (self._folder / "results.jsonl").open("a") as journal:
                        journal.write(json.dumps(asdict(result)) + "\n")
                    if result.verdict not in FAILING:
                        run.discard()
                    missing -= result.verdict == "clean"
                    uncounted = 0 if result.verdict == "clean" else uncounted + 1
                    yield result
        finally:
            # Signal all runs before waiting for any, so that a second Ctrl-C does not leave some of them running.
            for run in running:
                run.process.terminate()
            for run in running:
                run.discard()
