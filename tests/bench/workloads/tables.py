"""The figures of a run as tables, for the terminal and the documentation."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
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


OURS_1, ETCD_1, OURS_3, ETCD_3, REDIS = COLUMNS = (
    Column("kvserver-1", "kvserver, 1 member", "kvserver", 1),
    Column("etcd-1", "etcd, 1 member", "etcd", 1),
    Column("kvserver-3", "kvserver, 3 members", "kvserver", 3),
    Column("etcd-3", "etcd, 3 members", "etcd", 3),
    Column("redis", "Redis (redis-py, Dramatiq)", "redis", 1),
)

RATIOS = (
    (rates.QUEUE_PREFETCH, "Dramatiq", rates.QUEUE_10, REDIS),
    (rates.QUEUE_10, "Dramatiq", rates.QUEUE_10, REDIS),
    (rates.QUEUE_SERVICE, "a Dramatiq actor", rates.QUEUE_10, REDIS),
    (rates.QUEUE_100, "10 processes x 1 worker", rates.QUEUE_10, OURS_1),
    (rates.QUEUE_32, rates.PUTS.name, rates.PUTS, OURS_1),
    (rates.QUEUE_THREADS, "Dramatiq", rates.QUEUE_THREADS, REDIS),
    (rates.QUEUE_PUTS, rates.PUTS.name, rates.PUTS, OURS_1),
    (rates.LOCK, "redis-py", rates.LOCK, REDIS),
    (rates.LOCKS, "the same on etcd", rates.LOCKS, ETCD_1),
    (rates.GET, "redis-py", rates.GET, REDIS),
)
"""A row on one member, then the label, row and column of its baseline."""

RATIO_ROWS = {
    WAKE_UP,
    ONE_LOCK,
    rates.PUT.name,
    *(rate.name for ours, _, theirs, _ in RATIOS for rate in (ours, theirs)),
}
ETCD_ROWS = {theirs.name for _, _, theirs, column in RATIOS if column == ETCD_1}
"""The rows that the table of ratios needs from etcd."""

SCALING = {
    "queue, 10 workers against 1": (rates.QUEUE_10, rates.QUEUE_1),
    "queue, 100 workers against 10": (rates.QUEUE_100, rates.QUEUE_10),
    "locks against puts, 1 task": (rates.ASYNC_LOCK, rates.PUT),
    "locks against puts, 100 tasks": (rates.LOCKS, rates.PUTS),
    "semaphore of 100 against one of 10": (rates.PERMITS_100, rates.PERMITS_10),
}


def _median(figures: Figures, row: str, column: Column) -> float | None:
    if (row, column) == (rates.QUEUE_PREFETCH.name, REDIS):  # Dramatiq prefetches by default
        row = rates.QUEUE_10.name
    runs = figures.get(row, {}).get(column.name)
    return statistics.median(runs) if runs else None


def _ratio(one: float | None, other: float | None) -> float | None:
    return one / other if one is not None and other else None


def _rows(
    figures: Figures, unit: str, rows: Iterable[str], columns: Sequence[Column] = COLUMNS, digits: int = 0
) -> str:
    lines = [[row, *(number(_median(figures, row, column), digits) for column in columns)] for row in rows]
    return table([unit, *(column.head for column in columns)], lines)


def _ratios(figures: Figures) -> str:
    lines = []
    for rate, baseline, other, column in RATIOS:
        ours, theirs = _median(figures, rate.name, OURS_1), _median(figures, other.name, column)
        lines.append([rate.name, number(ours), baseline, number(theirs), number(_ratio(ours, theirs), 2)])
    for row, label in ((ONE_LOCK, ONE_LOCK), (P99_WAIT, f"{P99_WAIT} (ms; lower is better)")):
        ours, theirs = _median(figures, row, OURS_1), _median(figures, row, REDIS)
        lines.append([label, number(ours), "redis-py", number(theirs), number(_ratio(ours, theirs), 2)])
    ours, theirs = _median(figures, WAKE_UP, OURS_1), _ratio(1000, _median(figures, rates.PUT.name, OURS_1))
    in_puts = number(_ratio(ours, theirs), 1)
    lines.append([f"{WAKE_UP} (ms; lower is better)", number(ours, 2), rates.PUT.name, number(theirs, 2), in_puts])
    return table(["ops/s or items/s", OURS_1.head, "compared with", "baseline", "ratio"], lines)


def _scaling(figures: Figures) -> str:
    lines = []
    for name, pair in SCALING.items():
        ratios = [_ratio(*(_median(figures, rate.name, column) for rate in pair)) for column in COLUMNS]
        lines.append([name, *(number(ratio, 2) for ratio in ratios)])
    return table(["ratio", *(column.head for column in COLUMNS)], lines)


def tables(runs: Sequence[dict[str, Any]], *, every: bool = False) -> dict[str, str]:
    """Return the tables by the name of their marker in the pages. A later run overrides the figures of an earlier one.

    Without figures for a cluster, only the ratios are returned, unless ``every`` is set.
    """
    figures: Figures = {}
    for run in runs:
        for row, columns in run["workloads"].items():
            figures.setdefault(row, {}).update(columns)
    if not every and not any(ETCD_3.name in columns for columns in figures.values()):
        return {"recipe-ratios": _ratios(figures)}
    operations = _rows(figures, "ops/s", (*(rate.name for rate in rates.OPERATIONS), ONE_LOCK))
    queues = _rows(figures, "items/s", (rate.name for rate in rates.QUEUES))
    return {
        "recipe-machine": machine(*runs),
        "recipe-ratios": _ratios(figures),
        "recipes": f"{operations}\n\n{queues}",
        "recipe-scaling": _scaling(figures),
        "past-reads": _rows(figures, "latency (ms)", (*READS, WAKE_UP), COLUMNS[:-1], 1),
    }
