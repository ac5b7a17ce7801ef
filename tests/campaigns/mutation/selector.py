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


def hang_seconds(usual_seconds: float) -> float:
    """Return the time after which a test counts as hanging, given its duration on the unchanged code."""
    return HANG_SECONDS_MIN + HANG_FACTOR * usual_seconds


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--trial", type=Path, help="a JSON file with each test's node id and usual duration")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """A file that cannot be imported counts as a failure of its first test."""
    report = yield
    if report.failed:
        durations = json.loads(collector.config.getoption("trial").read_text())
        _note_current(collector.config, next(node_id for node_id in durations if node_id.startswith(report.nodeid)))
        exit_with(collector.config, report)
    return report


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    durations = json.loads(config.getoption("trial").read_text())
    collected = {item.nodeid: item for item in items}
    items[:] = [collected[node_id] for node_id in durations if node_id in collected]
    for item in items:
        timeout = hang_seconds(durations[item.nodeid])
        item.add_marker(pytest.mark.timeout(timeout, method="thread"), append=False)


def pytest_runtest_setup(item: pytest.Item) -> None:
    _note_current(item.config, item.nodeid)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    report = yield
    if report.failed:
        exit_with(item.config, report)
    return report


def _note_current(config: pytest.Config, node_id: str) -> None:
    config.getoption("trial").with_suffix(".current").write_text(node_id)


def exit_with(config: pytest.Config, report: pytest.TestReport | pytest.CollectReport) -> None:
    """Print a failure, and end the process without teardown."""
    config.get_terminal_writer().line(f"\n{report.longreprtext}\nFAILED {report.nodeid}")
    config.get_terminal_writer().flush()
    os._exit(pytest.ExitCode.TESTS_FAILED)
