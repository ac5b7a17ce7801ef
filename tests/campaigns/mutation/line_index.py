"""Which tests execute each line.

A test file is run again only if it, a module that it executed, or the definition of the areas has changed.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.campaigns.mutation.areas import AREAS, MODULES
from tests.campaigns.mutation.mutants import Mutant
from tests.campaigns.mutation.workspace import HOME, Workspace

STORED = HOME / "lines.json"

PENALTY = 5
"""A test that is less likely to kill a mutant is ranked as if it took this many times as long."""


@dataclass(frozen=True)
class RecordedTest:
    """A test that passes on the unchanged code."""

    node_id: str
    seconds: float
    starts_programs: bool
    lines: dict[str, list[int]]

    @property
    def file(self) -> str:
        return self.node_id.partition("::")[0]

    def is_written_for(self, mutant: Mutant) -> bool:
        """Return whether the test belongs to the mutant's area."""
        return self.node_id.startswith(MODULES[mutant.module].tests)

    def reaches(self, mutant: Mutant) -> bool:
        """Return whether the test is known to execute the changed statement."""
        return any(line in mutant.lines for line in self.lines.get(mutant.module, ()))

    def is_likely_to_kill(self, mutant: Mutant) -> bool:
        return self.is_written_for(mutant) and self.reaches(mutant)

    def may_reach(self, mutant: Mutant) -> bool:
        """Return whether the test may execute the statement although that was not recorded."""
        enters_coroutine = any(line in mutant.coroutine_lines for line in self.lines.get(mutant.module, ()))
        return self.is_written_for(mutant) and (self.starts_programs or enters_coroutine)


def choose_tests(index: list[RecordedTest], mutant: Mutant, seconds_max: float) -> list[RecordedTest]:
    """Return the tests that reach a mutant, quickest first, as far as they fit into the time."""

    def cost(test: RecordedTest) -> float:
        return test.seconds if test.is_likely_to_kill(mutant) else test.seconds * PENALTY

    candidates = [test for test in index if test.reaches(mutant) or test.may_reach(mutant)]
    chosen = []
    for test in sorted(candidates, key=cost):
        if test.seconds <= seconds_max:
            seconds_max -= test.seconds
            chosen.append(test)
    return chosen


def load(workspace: Workspace, paths: list[str], jobs: int) -> list[RecordedTest]:
    """Return the tests under some paths, after recording those that are not known yet."""

    @cache
    def fingerprint(file: str) -> str:
        path = workspace.root / file
        return hashlib.sha256(path.read_bytes()).hexdigest() if path.exists() else ""

    def is_current(file: str) -> bool:
        if file not in stored or stored[file].get("areas") != areas:
            return False
        return all(fingerprint(name) == old for name, old in stored[file]["sources"].items())

    # The areas decide which modules are traced, and which slow tests run. A record says nothing about other areas.
    areas = hashlib.sha256(repr(AREAS).encode()).hexdigest()
    stored = json.loads(STORED.read_text()) if STORED.exists() else {}
    files = [file for path in paths for file in _test_files(workspace.root, path)]
    if outdated := [file for file in files if not is_current(file)]:
        print(f"Recording the lines that {len(outdated)} test files execute.", flush=True)
        recorded = _record(workspace, outdated, jobs)
        for file in outdated:
            tests = {name: test for name, test in recorded.items() if name.startswith(f"{file}::")}
            sources = {file, *(module for test in tests.values() for module in test["lines"])}
            stored[file] = {"areas": areas, "sources": {name: fingerprint(name) for name in sources}, "tests": tests}
        STORED.write_text(json.dumps(stored))
    return [
        RecordedTest(name, test["seconds"], test["starts_programs"], test["lines"])
        for file in files
        for name, test in stored[file]["tests"].items()
        if test["has_passed"]
    ]


def _test_files(root: Path, path: str) -> list[str]:
    found = [root / path] if path.endswith(".py") else sorted((root / path).rglob("test_*.py"))
    return [file.relative_to(root).as_posix() for file in found]


def _record(workspace: Workspace, files: list[str], jobs: int) -> dict[str, dict]:
    with TemporaryDirectory() as directory:
        parallel = [f"--numprocesses={jobs}", "--dist=loadfile"] if jobs > 1 else []
        plugins = ["-ptests.support.suites", "-ptests.campaigns.mutation.recorder"]  # the second imports the first
        status = workspace.pytest(*plugins, f"--record-lines={directory}", *parallel, *files)
        records = [json.loads(path.read_text()) for path in Path(directory).iterdir()]
    has_run = status in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)
    if not has_run or len(records) != jobs:
        raise SystemExit(f"pytest could not record the tests' lines; see {workspace.log}")
    if status == pytest.ExitCode.TESTS_FAILED:
        log = workspace.log.replace(HOME / "recording.log")
        print(f"Some tests fail while their lines are recorded, and will not be used; see {log}", flush=True)
    return {name: test for record in records for name, test in record.items()}
