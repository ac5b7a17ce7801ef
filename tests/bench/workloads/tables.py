"""The figures of a run as tables, for the terminal and the documentation."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from typing import Any, NamedTuple

from tests.bench.markdown import machine, number, table
from tests.bench.workloads import rates
from tests.bench.workloads.contention import ONE_LOCK, P99_WAIT
from tests.bench.workloads.latency import WAKE_UP
from tests.bench.workloads.reads import READS

Figures = dict[str, dict[str, list[float]]]
"""The runs by row, then by column."""


class Column(NamedTuple):
    """A server or a cluster."""

    name: str
    head: str
    kind: str
    members: int


COLUMNS = (
    Column("kvserver-1", "kvserver, 1 member", "kvserver", 1),
    Column("etcd-1", "etcd, 1 member", "etcd", 1),
    Column("kvserver-3", "kvserver, 3 members", "kvserver", 3),
    Column("etcd-3", "etcd, 3 members", "etcd", 3),
)


def tables(run: dict[str, Any]) -> dict[str, str]:
    """Return the tables by the name of their marker in the pages, given what ``--json`` writes."""
    figures: Figures = run["workloads"]
    operations = _rows(figures, "ops/s", (*(rate.name for rate in rates.OPERATIONS), ONE_LOCK))
    queues = _rows(figures, "items/s", (rate.name for rate in rates.QUEUES))
    return {
        "recipe-machine": machine(run),
        "recipes": f"{operations}\n\n{queues}",
        "past-reads": _rows(figures, "latency (ms)", (*READS, WAKE_UP, P99_WAIT), digits=1),
    }


def _rows(figures: Figures, unit: str, rows: Iterable[str], digits: int = 0) -> str:
    lines = []
    for row in rows:
        runs = [figures.get(row, {}).get(column.name) for column in COLUMNS]
        lines.append([row, *(number(statistics.median(each) if each else None, digits) for each in runs)])
    return table([unit, *(column.head for column in COLUMNS)], lines)
