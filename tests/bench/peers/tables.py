"""The figures of a run as tables, for the terminal and the documentation."""

from __future__ import annotations

from statistics import median
from typing import Any

from tests.bench.coordination.meter import Measurement
from tests.bench.markdown import Line, machine, number, table
from tests.bench.peers.entrants import AGAINST_RELEASE, ROWS
from tests.bench.peers.race import Result

RATE_COLUMNS = ("peer", "kvserver", "the peer", "ratio", "cores, kvserver", "cores, the peer")


def tables(run: dict[str, Any]) -> dict[str, str]:
    """Return the tables by the name of their marker in the pages, with the rows whose two sides were measured."""
    runs = {name: [Result(*result) for result in results] for name, results in run["peers"].items()}
    medians = {name: Result(*map(median, zip(*results, strict=True))) for name, results in runs.items()}
    lines: list[Line] = []
    for row in ROWS:
        if row.ours in medians and row.theirs in medians:
            ours, theirs = medians[row.ours], medians[row.theirs]
            ratio = number(ours.rate / theirs.rate, 2)
            rates = number(ours.rate), number(theirs.rate)
            lines.append([row.workload, row.peer, *rates, ratio, cores(ours), cores(theirs)])
    costs = []
    for label, name in AGAINST_RELEASE.items():
        if name in runs and f"{name}, released" in runs:
            new, old = (median(map(_microseconds, runs[each])) for each in (name, f"{name}, released"))
            faster = medians[name].rate / medians[f"{name}, released"].rate
            costs.append([label, number(new), number(old), number(new / old, 2), number(faster, 2)])
    return {
        "peer-machine": machine(run),
        "peers": table(["per second", *RATE_COLUMNS], lines),
        "last-release": table(["library's CPU time (µs)", "measured", "previous", "ratio", "ratio of rates"], costs),
    }


def cores(result: Result | Measurement) -> str:
    """Format the CPU use of the clients and of their server."""
    return f"{result.client_cores:.2f} + {result.server_cores:.2f}"


def _microseconds(result: Result) -> float:
    return result.client_cores / result.rate * 1e6
