"""A pytest plugin that runs a trial's tests in their order, and exits at the first that fails or hangs.

It does not wait for teardown, which may hang on a mutant. The trial's supervisor kills what is left.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

HANG_SECONDS_MIN = 15
HANG_FACTOR = 6
"""A test hangs if it takes the minimum, plus this many times as long as it did on the unchanged code."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--trial", type=Path, help="a JSON file with each test's node id and usual duration")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    durations = json.loads(config.getoption("trial").read_text())
    collected = {item.nodeid: item for item in items}
    items[:] = [collected[node_id] for node_id in durations if node_id in collected]
    for item in items:
        timeout = HANG_SECONDS_MIN + HANG_FACTOR * durations[item.nodeid]
        item.add_marker(pytest.mark.timeout(timeout, method="thread"), append=False)


def pytest_runtest_setup(item: pytest.Item) -> None:
    item.config.getoption("trial").with_suffix(".current").write_text(item.nodeid)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    report = yield
    if report.failed:
        item.config.get_terminal_writer().line(report.longreprtext)
        item.config.get_terminal_writer().flush()
        os._exit(pytest.ExitCode.TESTS_FAILED)
    return report
