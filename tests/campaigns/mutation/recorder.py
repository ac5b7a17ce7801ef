"""A pytest plugin that records how long each test takes, and which lines of the mutated modules it executes."""

from __future__ import annotations

import json
import os
import sys
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import coverage
import pytest

from tests.campaigns.mutation.areas import MODULES, OWN_TESTS, ROOT
from tests.support.suites import is_slow, needs_etcd


class Recorder:
    """Writes one JSON file for each pytest process, with an entry for each test."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._tests: dict[str, dict] = {}
        self._current: dict = {}
        self._coverage = coverage.Coverage(data_file=None, config_file=False, include=list(MODULES))
        self._coverage.set_option("run:disable_warnings", ["no-data-collected", "trace-changed"])
        self._coverage.set_option("run:core", "ctrace")  # the default of Python 3.14 cannot tell the tests apart

    def audit(self, event: str, _: object) -> None:
        """Notice a test that starts a program, since that program's lines are not recorded."""
        if event in ("subprocess.Popen", "os.fork"):
            self._current["starts_programs"] = True

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Keep the main suite, and the areas' own slow tests on kvserver."""
        items[:] = [
            item for item in items if not is_slow(item) or (item.nodeid.startswith(OWN_TESTS) and not needs_etcd(item))
        ]

    def pytest_collection_finish(self) -> None:
        self._coverage.start()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._current = {"seconds": 0.0, "has_passed": True, "starts_programs": False, "lines": defaultdict(list)}
        self._tests[item.nodeid] = self._current
        self._coverage.switch_context(item.nodeid)
        tracer = sys.gettrace()
        try:
            return (yield)
        finally:
            sys.settrace(tracer)  # the tests of interrupts install their own

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._current["seconds"] += report.duration
        self._current["has_passed"] &= report.passed

    def pytest_sessionfinish(self) -> None:
        self._coverage.stop()
        data = self._coverage.get_data()
        for module in MODULES:
            for line, tests in data.contexts_by_lineno(str(ROOT / module)).items():
                for test in filter(None, tests):
                    self._tests[test]["lines"][module].append(line)
        (self._directory / f"{os.getpid()}.json").write_text(json.dumps(self._tests))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-lines", type=Path, help="the directory for the records")


def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    if not config.pluginmanager.has_plugin("dsession"):  # xdist's controller runs no test
        recorder = Recorder(config.getoption("record_lines"))
        sys.addaudithook(recorder.audit)
        config.pluginmanager.register(recorder)
