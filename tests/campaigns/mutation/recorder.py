"""A pytest plugin that records how long each test takes, and which probes it reaches in any of its processes."""

from __future__ import annotations

import json
import zlib
from base64 import b64encode
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest
from _probe_map import marks

from tests.support.suites import is_slow, needs_etcd, suite_of


def _take_marks() -> int:
    """Return the bytes of the probe map as one number, and clear them."""
    taken = marks[:]
    marks[:] = bytes(len(marks))
    return int.from_bytes(taken)


class Recorder:
    """Writes a JSON file with an entry for each test that has run, and for each file that could not be imported."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._files: dict[str, dict[str, dict]] = defaultdict(dict)
        self._marks_of_import: dict[str, int] = defaultdict(int)
        self._reports: list[pytest.TestReport] = []

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        """What a file executes while it is imported, such as a decorator, counts for all its tests."""
        file = report.nodeid.partition("::")[0]
        self._marks_of_import[file] |= _take_marks()
        if report.failed:
            self._add(file, [report], is_slow=False)

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if suite_of(item) != "release" and not needs_etcd(item)]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self._reports = []
        result = yield
        if not any(report.skipped for report in self._reports):
            self._add(item.nodeid, self._reports, is_slow=is_slow(item))
        return result

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)

    def pytest_sessionfinish(self) -> None:
        self._path.write_text(json.dumps(self._files))

    def _add(self, node_id: str, reports: list[pytest.TestReport | pytest.CollectReport], *, is_slow: bool) -> None:
        file = node_id.partition("::")[0]
        reached = _take_marks() | self._marks_of_import[file]
        self._files[file][node_id] = {
            "passed": all(report.passed for report in reports),
            "is_slow": is_slow,
            "seconds": sum(getattr(report, "duration", 0) for report in reports),
            "marks": b64encode(zlib.compress(reached.to_bytes(len(marks)), level=1)).decode(),
        }


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-lines", type=Path, help="the file for the records")


def pytest_sessionstart(session: pytest.Session) -> None:
    session.config.pluginmanager.register(Recorder(session.config.getoption("record_lines")))
