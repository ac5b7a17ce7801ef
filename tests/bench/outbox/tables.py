"""The figures of a run as tables. This module needs none of the peers' libraries."""

from __future__ import annotations

from statistics import median
from typing import Any

from tests.bench.markdown import machine, number, table


def tables(run: dict[str, Any]) -> dict[str, str]:
    """Return the tables by the name of their marker in the pages, given what ``--json`` writes."""
    figures = run["outbox"]
    found = {f"outbox-{name}": compose(figures[name]) for name, compose in TABLES.items() if name in figures}
    return found | {"outbox-machine": machine(run)}


def _drain(rounds: dict[str, list[list[float]]]) -> str:
    medians = {name: list(map(median, zip(*results, strict=True))) for name, results in rounds.items()}
    ours = next(iter(medians.values()))[0]
    lines = [
        [name, number(rate), number(ours / rate, 2), " + ".join(number(share, 2) for share in cores)]
        for name, (rate, *cores) in medians.items()
    ]
    return table(
        ["program", "messages per second", "ratio of `Outbox` to it", "cores: program + server + database"], lines
    )


def _latency(results: dict[str, list[float]]) -> str:
    lines = [[name, *(f"{seconds * 1000:.1f} ms" for seconds in times)] for name, times in results.items()]
    return table(["from commit to handler", "median", "90th percentile"], lines)


def _idle(results: dict[str, float]) -> str:
    return table(
        ["two idle processes", "queries per second"], [[name, number(rate, 2)] for name, rate in results.items()]
    )


def _backlog(parts: list[list[float]]) -> str:
    lines = [
        [
            number(rows),
            f"{resident / 2**20:.1f} MiB",
            number(seconds * 1e6),
            " + ".join(number(one * 1e6) for one in cpu),
        ]
        for rows, resident, seconds, *cpu in parts
    ]
    return table(
        ["rows waiting", "the relay's memory", "microseconds per row", "of CPU: relay + server + database"], lines
    )


TABLES = {"drain": _drain, "latency": _latency, "idle": _idle, "backlog": _backlog}
