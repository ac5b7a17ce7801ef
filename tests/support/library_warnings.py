"""A pytest plugin for the programs that users copy: a correct program logs no warning.

A test with the mark ``only_warnings`` fails if the library logs a warning or an error, in the test's process or in one
that inherits its ``PYTHONPATH``. The mark's arguments are regular expressions for the messages that may appear, such as
the report of a failure that a tutorial provokes.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support import warning_recorder

MARK = "only_warnings"

NEW_STORE = "creating a new, empty store"
"""The first use of an embedded endpoint warns, because a wrong path would otherwise go unnoticed."""


def recording_variables() -> dict[str, str]:
    """Return the variables that a process needs in order to be checked, if it does not inherit the environment."""
    return {"PYTHONPATH": os.environ.get("PYTHONPATH", "")}


@pytest.fixture
def _recorded_warnings(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path_factory.mktemp("warnings")
    shutil.copy(warning_recorder.__file__, directory / "sitecustomize.py")
    monkeypatch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
    # This makes monkeypatch restore the record factory, which the next line replaces.
    monkeypatch.setattr(logging, "_logRecordFactory", logging.getLogRecordFactory())
    warning_recorder.record_in(directory)
    path = directory / warning_recorder.FILE_NAME
    path.touch()
    return path


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    for item in items:
        if item.get_closest_marker(MARK) and "_recorded_warnings" not in item.fixturenames:
            item.fixturenames.insert(0, "_recorded_warnings")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None, None, None]:
    """Check before the teardown, whose kills are not the program's fault."""
    yield
    if not item.get_closest_marker(MARK):
        return
    expected = [pattern for mark in item.iter_markers(MARK) for pattern in mark.args]
    logged = map(json.loads, item.funcargs["_recorded_warnings"].read_text().splitlines())
    if unexpected := [message for message in logged if not any(re.search(one, message) for one in expected)]:
        pytest.fail("the library logged:\n" + "\n".join(dict.fromkeys(unexpected)), pytrace=False)
