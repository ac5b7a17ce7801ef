"""The figures of a run as tables, for the terminal and the documentation."""

from __future__ import annotations

from itertools import product
from statistics import median
from typing import Any, NamedTuple

from tests.bench.figures import geometric_mean
from tests.bench.markdown import machine, table

Figures = dict[str, dict[str, dict[str, list[float]]]]
"""A figure of each turn, by load, by route and by server."""

RATIO_HEADING = "ratio (kvserver's ms, etcd's ms)"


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

SECURED_MEMBERS = 3
"""Clusters of this size are also measured with TLS and a role."""


def server_name(kind: str, *, is_secured: bool) -> str:
    """Return the name under which a server's figures are stored."""
    return f"{kind}-secured" if is_secured else kind


def _medians(by_server: dict[str, list[float]], *, is_secured: bool) -> tuple[float, float]:
    """Return the medians of kvserver and of etcd."""
    ours, theirs = (median(by_server[server_name(kind, is_secured=is_secured)]) for kind in ("kvserver", "etcd"))
    return ours, theirs


def _cell(ours: float, theirs: float) -> str:
    return f"**{theirs / ours:.2f}** ({1000 * ours:.2f}, {1000 * theirs:.2f})"


def _secured_table(figures: Figures, cores: Figures) -> str:
    """Return each ratio with TLS and a role beside the ratio without them."""
    lines = []
    for route, load in product((route for route in ROUTES if route.members == SECURED_MEMBERS), figures):
        plain, secured = (_medians(figures[load][route.name], is_secured=each) for each in (False, True))
        change = (secured[1] / secured[0]) / (plain[1] / plain[0]) - 1
        busy = ", ".join(f"{each:.2f}" for each in _medians(cores[load][route.name], is_secured=True))
        label = f"{load}, {route.name.removeprefix('three, ')}"
        lines.append([label, _cell(*plain), _cell(*secured), f"{100 * change:+.0f} %", busy])
    head = ["open", "with TLS and a role", "change of the ratio", "cores (kvserver, etcd)"]
    return table([RATIO_HEADING, *head], lines)


def tables(run: dict[str, Any]) -> dict[str, str]:
    """Return the tables by the name of their marker in the pages, given what ``--json`` writes."""
    figures: Figures = run["cluster"]
    ratios: dict[Route, list[float]] = {route: [] for route in ROUTES}
    lines = []
    for load, by_route in figures.items():
        line = [load]
        for route in ROUTES:
            ours, theirs = _medians(by_route[route.name], is_secured=False)
            ratios[route].append(theirs / ours)
            line.append(_cell(ours, theirs))
        lines.append(line)
    lines.append(["geometric mean", *(f"**{geometric_mean(ratios[route]):.2f}**" for route in ROUTES)])
    return {
        "cluster-machine": machine(run),
        "cluster": table([RATIO_HEADING, *(route.name for route in ROUTES)], lines),
        "cluster-secured": _secured_table(figures, run["cores"]),
    }
