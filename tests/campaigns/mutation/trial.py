"""Runs chosen tests in a workspace, and finds the first that fails."""

from __future__ import annotations

import json
import subprocess
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.campaigns.mutation.line_index import RecordedTest
from tests.campaigns.mutation.mutants import Mutant
from tests.campaigns.mutation.selector import HANG_FACTOR
from tests.campaigns.mutation.workspace import Workspace

START_SECONDS_MAX = 300
"""For pytest's start and exit, which the tests' own timeouts do not cover."""

ROUND_ENDS = (2, 10, None)
"""A mutant's test files run in rounds that end at these positions. Most kills are quicker than importing all files."""


def find_killer(workspace: Workspace, mutant: Mutant, tests: list[RecordedTest]) -> str | None:
    """Return the node id of a test that fails on a mutant, or None if it survives. Pass the likeliest tests first."""
    files = list(dict.fromkeys(test.file for test in tests))
    with workspace.replaced(mutant.module, mutant.source()):
        for start, end in pairwise((0, *ROUND_ENDS)):
            if killer := repeatable_failure(workspace, [test for test in tests if test.file in files[start:end]]):
                return killer
    return None


def repeatable_failure(workspace: Workspace, tests: list[RecordedTest]) -> str | None:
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
    # Group the tests by file, because the tests of one file share a server.
    by_file: dict[str, list[RecordedTest]] = defaultdict(list)
    for test in tests:
        by_file[test.file].append(test)
    durations = {test.node_id: test.seconds for file in by_file for test in by_file[file]}
    with TemporaryDirectory() as directory:
        plan = Path(directory, "trial.json")
        plan.write_text(json.dumps(durations))
        timeout = START_SECONDS_MAX + HANG_FACTOR * sum(durations.values())
        options = ["-p", "tests.campaigns.mutation.selector", f"--trial={plan}", "--assert=plain", "--tb=short"]
        try:
            status = workspace.pytest(*options, *by_file, timeout=timeout)
            if status in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
                return None
        except subprocess.TimeoutExpired:
            # The mutant keeps the interpreter from exiting, which counts as a failure of the last test.
            pass
        current = plan.with_suffix(".current")
        # No test starts if a mutant breaks the import of a plugin or of a conftest.py.
        return current.read_text() if current.exists() else tests[0].node_id
