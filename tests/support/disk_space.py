"""A pytest plugin that deletes the log segments of the passed tests of both suites.

Each server preallocates 64 MiB, and pytest keeps the directories of three runs. Its own retention policy would give
several tests the same path, by which the library identifies an embedded store.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from pathlib import Path

import pytest

_HAS_PASSED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    item.stash[_HAS_PASSED] = report.passed and item.stash.get(_HAS_PASSED, True)
    is_due = report.when == "teardown" and item.stash[_HAS_PASSED] and item.config.getoption("suite", None)
    if is_due and (directory := getattr(item, "funcargs", {}).get("tmp_path")):
        _delete_segments(directory)
    return report


def _delete_segments(directory: Path) -> None:
    for parent, _, names in os.walk(directory):
        for name in names:
            if name.endswith(".wal") and os.access(parent, os.W_OK | os.X_OK):
                Path(parent, name).unlink(missing_ok=True)
