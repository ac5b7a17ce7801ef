"""Runs chosen tests in a workspace, and finds the first that fails."""

from __future__ import annotations

import json
import subprocess
from collections import defaultdict
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.campaigns.mutation.line_index import RecordedTest
from tests.campaigns.mutation.mutants import Mutant
from tests.campaigns.mutation.selector import HANG_FACTOR
from tests.campaigns.mutation.workspace import Workspace

START_SECONDS_MAX = 300
"""For pytest's start and exit, which the tests' own timeouts do not cover."""


def find_killer(workspace: Workspace, mutant: Mutant, tests: list[RecordedTest]) -> str | None:
    """Return the node id of a test that fails on a mutant, or None if the mutant survives.

    The likely killers run first and alone, because collecting the other files takes longer than most kills.
    """
    likely = [test for test in tests if test.is_likely_to_kill(mutant)]
    others = [test for test in tests if not test.is_likely_to_kill(mutant)]
    with workspace.replaced(mutant.module, mutant.source()):
        return _repeatable_failure(workspace, likely) or _repeatable_failure(workspace, others)


def _repeatable_failure(workspace: Workspace, tests: list[RecordedTest]) -> str | None:
    """Return the first test that also fails when it runs again, alone. A flaky test must not count as a kill."""
    while failed := first_failure(workspace, tests):
        if first_failure(workspace, [test for test in tests if test.node_id == failed]):
            return failed
        tests = [test for test in tests if test.node_id != failed]
    return None


def first_failure(workspace: Workspace, tests: list[RecordedTest]) -> str | None:
    """Return the node id of the first test that fails or hangs, or None if all pass."""
    if not tests:
        return None
    by_file: dict[str, list[RecordedTest]] = defaultdict(list)  # a file's tests share a server, so they stay together
    for test in tests:
        by_file[test.file].append(test)
    files = sorted(by_file, key=lambda file: sum(test.seconds for test in by_file[file]) / len(by_file[file]))
    durations = {test.node_id: test.seconds for file in files for test in by_file[file]}
    with TemporaryDirectory() as directory:
        plan = Path(directory, "trial.json")
        plan.write_text(json.dumps(durations))
        timeout = START_SECONDS_MAX + HANG_FACTOR * sum(durations.values())
        options = ["-p", "tests.campaigns.mutation.selector", f"--trial={plan}", "--assert=plain", "--tb=short"]
        try:
            if workspace.pytest(*options, *files, timeout=timeout) == 0:
                return None
        except subprocess.TimeoutExpired:
            pass  # the mutant keeps the interpreter from exiting, which counts as a failure of the last test
        current = plan.with_suffix(".current")
        if not current.exists():
            raise RuntimeError(f"pytest started no test:\n{workspace.log.read_text()}")
        return current.read_text()
