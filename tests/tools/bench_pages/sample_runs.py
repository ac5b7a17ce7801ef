"""A benchmark run with made-up figures, for the tests of the tables."""

from __future__ import annotations

from pathlib import Path

from tests.bench import report
from tests.bench.case import SIZES, Case, Settings
from tests.bench.cases import all_cases
from tests.tools.bench_pages.pages import Run

FACTS = {
    "date": "2026-01-31 12:00 UTC",
    "cpu": "a processor",
    "cores": 2,
    "kernel": "6.1",
    "python": "3.13.1",
    "kvserver": "1.0",
    "etcd": "3.7.4",
    "sync_microseconds": 300,
}
EVERYTHING = all_cases(Settings(2, Path(), sizes=SIZES))


def run_of(cases: tuple[Case, ...], members: int = 1) -> Run:
    """Return a run in which every median is 3.0 for kvserver and 2.0 for etcd."""
    rows = [row for case in cases for row in report.rows_of(case, "command")]
    for row in rows:
        row.runs = {"kvserver": [3.0, 1.0, 7.0], "etcd": [2.0]}
    return report.as_json({**FACTS, "members": members}, rows, 5, 2)
