"""The figures of a run as tables, for the terminal and the documentation."""

from __future__ import annotations

import statistics
import textwrap
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from tests.bench.markdown import machine, number, table
from tests.bench.workloads import rates
from tests.bench.workloads.reads import READS

Figures = dict[str, dict[str, list[float]]]
"""The runs by row, then by column."""


class Column(NamedTuple):
    """A server, or a cluster of them."""

    name: str
    head: str
    kind: str
    members: int


OURS_1, ETCD_1, OURS_3, ETCD_3, REDIS = COLUMNS = (
    Column("kvserver-1", "one member", "kvserver", 1),
    Column("etcd-1", "etcd", "etcd", 1),
    Column("kvserver-3", "three members", "kvserver", 3),
    Column("etcd-3", "etcd", "etcd", 3),
    Column("redis", "Redis (redis-py, Dramatiq)", "redis", 1),
)

HEADLINES = {rates.LOCK: "locks", rates.QUEUE_10: "empty handlers", rates.QUEUE_THREADS: "handlers of 100 ms"}
SCALING = {
    "queue, 10 workers against 1": (rates.QUEUE_10, rates.QUEUE_1),
    "queue, 100 workers against 10": (rates.QUEUE_100, rates.QUEUE_10),
    "locks against puts, 1 task": (rates.ASYNC_LOCK, rates.PUT),
    "locks against puts, 100 tasks": (rates.LOCKS, rates.PUTS),
    "semaphore of 100 against one of 10": (rates.PERMITS_100, rates.PERMITS_10),
}


def _median(figures: Figures, row: str, column: Column) -> float | None:
    runs = figures.get(row, {}).get(column.name)
    return statistics.median(runs) if runs else None


def _ratio(one: float | None, other: float | None) -> float | None:
    return one / other if one is not None and other else None


def _rows(
    figures: Figures, unit: str, rows: Iterable[str], columns: Sequence[Column] = COLUMNS, digits: int = 0
) -> str:
    lines = [[row, *(number(_median(figures, row, column), digits) for column in columns)] for row in rows]
    return table([unit, *(column.head for column in columns)], lines)


def _scaling(figures: Figures) -> str:
    lines = []
    for name, pair in SCALING.items():
        ratios = [_ratio(*(_median(figures, rate.name, column) for rate in pair)) for column in COLUMNS]
        lines.append([name, *(number(ratio, 2) for ratio in ratios)])
    return table(["ratio", *(column.head for column in COLUMNS)], lines)


def _slower(figures: Figures) -> str:
    """Return sentences on where the headlines show kvserver behind; empty if nowhere."""
    sentences = []
    for words, ours, theirs in (
        ("One member is slower than Redis", OURS_1, REDIS),
        ("One member is slower than etcd", OURS_1, ETCD_1),
        ("Three members are slower than etcd", OURS_3, ETCD_3),
    ):
        behind = []
        for rate, short in HEADLINES.items():
            ratio = _ratio(_median(figures, rate.name, ours), _median(figures, rate.name, theirs))
            if ratio is not None and (percent := round(100 * (1 - ratio))) > 0:
                behind.append(f"by {percent} % with {short}")
        if behind:
            sentences.append(f"{words} {', '.join(behind)}.")
    return textwrap.fill(" ".join(sentences), 120)


def tables(runs: Sequence[dict[str, Any]]) -> dict[str, str]:
    """Return the tables by the names of their places; of the same figure the last run's counts."""
    figures: Figures = {}
    for run in runs:
        for row, columns in run["workloads"].items():
            figures.setdefault(row, {}).update(columns)
    headlines = _rows(figures, "a second", (rate.name for rate in HEADLINES))
    return {
        "recipe-machine": machine(runs[0]),
        "recipes": _rows(figures, "a second", (rate.name for rate in rates.RATES)),
        "recipe-scaling": _scaling(figures),
        "past-reads": _rows(figures, "milliseconds", READS, COLUMNS[:-1], 1),
        "recipe-headlines": f"{headlines}\n\n{_slower(figures)}".rstrip(),
    }
