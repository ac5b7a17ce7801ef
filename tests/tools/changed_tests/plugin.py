"""A pytest plugin that runs only the chosen tests.

pytest fails if a node id on its command line no longer exists. This plugin ignores such ids.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.campaigns.mutation.selector import exit_with, hang_seconds


class FirstFailure:
    """Exits at the first failure. With ``-x`` alone, pytest would wait for its teardown and for the other workers."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            exit_with(self._config, report)


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(FirstFailure(config))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--chosen", type=Path, help="a JSON file with the usual duration of each test; see Selection")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    chosen = json.loads(config.getoption("chosen").read_text())
    items[:] = [item for item in items if item.nodeid in chosen or item.nodeid.partition("::")[0] in chosen]
    # Many tests fail by waiting for a minute. The recorded duration shows much sooner that a test hangs.
    for item in items:
        if (seconds := chosen.get(item.nodeid)) is not None:
            item.add_marker(pytest.mark.timeout(hang_seconds(seconds)), append=False)
