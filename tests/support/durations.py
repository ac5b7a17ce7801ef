"""A pytest plugin that starts the longest files of a suite first, so that no worker is left with one at the end.

``--record-durations`` stores how long each file of the suite took. Only the order depends on those figures, so they
need an update only when a long file is added.

Each worker also begins to collect at a different place. In a fresh checkout it then finds most modules compiled by
the others, whereas workers in step would all compile every module.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

STORED = Path(__file__).with_name("durations.json")

RECORDED_SECONDS_MIN = 3
"""Shorter files are not stored. They run last, in their usual order."""

BUSY_CLUSTERS = ("tests/campaigns/soak/", "tests/campaigns/storage_soak/", "tests/campaigns/chaos/")
"""Each of these files keeps a cluster busy. They would starve each other, so they do not start together."""

FILES_BETWEEN_BUSY_CLUSTERS = 12


def file_of(node_id: str) -> str:
    return node_id.partition("::")[0]


def in_start_order(files: list[str], seconds: dict[str, int]) -> list[str]:
    """Return the files with the longest first, and with other files between those that keep a cluster busy."""
    longest_first = sorted(files, key=lambda file: -seconds.get(file, 0))
    ordered = [file for file in longest_first if not file.startswith(BUSY_CLUSTERS)]
    busy = [file for file in longest_first if file.startswith(BUSY_CLUSTERS)]
    for number, file in enumerate(busy):
        ordered.insert(number * (FILES_BETWEEN_BUSY_CLUSTERS + 1), file)
    return ordered


class Recorder:
    """Adds up the setup, call and teardown of each file's tests."""

    def __init__(self, suite: str) -> None:
        self._suite = suite
        self._seconds: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[file_of(report.nodeid)] += report.duration

    def pytest_sessionfinish(self) -> None:
        long_files = {file: seconds for file, seconds in self._seconds.items() if seconds >= RECORDED_SECONDS_MIN}
        stored = json.loads(STORED.read_text())
        stored[self._suite] = {file: round(seconds) for file, seconds in sorted(long_files.items())}
        STORED.write_text(json.dumps(stored, indent=1) + "\n")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-durations", action="store_true", help=f"update {STORED.name} after a whole --suite")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("record_durations") and config.getoption("suite"):
        # A run of selected files, such as make test-as-user-short, must not replace the record of the whole suite.
        is_whole_suite = config.args_source is not pytest.Config.ArgsSource.ARGS
        if is_whole_suite and not hasattr(config, "workerinput"):
            config.pluginmanager.register(Recorder(config.getoption("suite")))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker and collector.config.getoption("suite") and isinstance(collector, pytest.Directory):
        first = len(report.result) * int(worker["workerid"].removeprefix("gw")) // worker["workercount"]
        report.result[:] = report.result[first:] + report.result[:first]
    return report


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (suite := config.getoption("suite")) is None:
        return
    files = sorted({file_of(item.nodeid) for item in items})
    ordered = in_start_order(files, json.loads(STORED.read_text()).get(suite, {}))
    positions = {file: position for position, file in enumerate(ordered)}
    items.sort(key=lambda item: positions[file_of(item.nodeid)])
