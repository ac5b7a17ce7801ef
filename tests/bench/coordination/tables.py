"""The figures of a run as tables. This module needs none of the peers' libraries."""

from __future__ import annotations

from statistics import median
from typing import Any

from tests.bench.markdown import Line, machine, number, table
from tests.bench.peers.race import Result
from tests.bench.peers.tables import RATE_COLUMNS, cores


def tables(run: dict[str, Any]) -> dict[str, str]:
    """Return the tables by the name of their marker in the pages, given what ``--json`` writes."""
    lines: list[Line] = []
    for name, row in run["coordination"].items():
        best = {product: _fastest(variants) for product, variants in row["results"].items()}
        ours, _ = best.pop("kvserver")
        for product, (theirs, variant) in sorted(best.items()):
            ratio = number(ours.rate / theirs.rate, 2)
            figures = [f"{1000 / one.rate:.2f} ms" if row["is_latency"] else number(one.rate) for one in (ours, theirs)]
            peer = f"{product}, {variant}" if variant else product
            lines.append([name, peer, *figures, ratio, cores(ours), cores(theirs)])
    return {
        "coordination-machine": machine(run),
        "coordination": table(["per second, or latency", *RATE_COLUMNS], lines),
    }


def _fastest(variants: dict[str, list[Result]]) -> tuple[Result, str]:
    return max((Result(*map(median, zip(*results, strict=True))), name) for name, results in variants.items())
