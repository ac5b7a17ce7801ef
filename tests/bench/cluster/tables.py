"""The figures of a run as tables, for the terminal and the documentation."""

from __future__ import annotations

from statistics import median
from typing import Any, NamedTuple

from tests.bench.figures import geometric_mean
from tests.bench.markdown import machine, table

Figures = dict[str, dict[str, dict[str, list[float]]]]
"""The seconds of each round, by load, by route and by server."""


class Route(NamedTuple):
    """Where the clients connect. ``caller`` and ``reader`` are positions among the members, with the leader first."""

    name: str
    members: int
    caller: int
    reader: int


ROUTES = (
    Route("one member", members=1, caller=0, reader=0),
    Route("three, through the leader", members=3, caller=0, reader=0),
    Route("three, through a follower", members=3, caller=1, reader=2),
)


def tables(run: dict[str, Any]) -> dict[str, str]:
    """Return the tables by the name of their marker in the pages, given what ``--json`` writes."""
    figures: Figures = run["cluster"]
    ratios: dict[Route, list[float]] = {route: [] for route in ROUTES}
    lines = []
    for load, by_route in figures.items():
        line = [load]
        for route in ROUTES:
            ours, theirs = (1000 * median(by_route[route.name][kind]) for kind in ("kvserver", "etcd"))
            ratio = theirs / ours
            ratios[route].append(ratio)
            line.append(f"**{ratio:.2f}** ({ours:.2f}, {theirs:.2f})")
        lines.append(line)
    lines.append(["geometric mean", *(f"**{geometric_mean(ratios[route]):.2f}**" for route in ROUTES)])
    return {
        "cluster-machine": machine(run),
        "cluster": table(["ratio (kvserver's ms, etcd's ms)", *(route.name for route in ROUTES)], lines),
    }
