"""The figures of a run as tables. This module needs none of the peers' libraries."""

from __future__ import annotations

from statistics import median
from typing import Any

from tests.bench.coordination.meter import Measurement
from tests.bench.markdown import Line, machine, number, table
from tests.bench.peers.tables import RATE_COLUMNS
from tests.bench.peers.tables import cores as client_and_server_cores

_RATES, _CORES = RATE_COLUMNS[:4], RATE_COLUMNS[4:]
HEADS = {
    "coordination": ["per second, or latency", *RATE_COLUMNS],
    "delayed": ["per second, or latency", *RATE_COLUMNS],
    "locks": ["per second", *_RATES, "longest wait, kvserver", "longest wait, the peer", *_CORES],
}


def tables(run: dict[str, Any]) -> dict[str, str]:
    """Return the tables by the name of their marker in the pages, given what ``--json`` writes."""
    lines: dict[str, list[Line]] = {}
    for name, row in run["coordination"].items():
        best = {product: _fastest(variants) for product, variants in row["results"].items()}
        ours, _ = best.pop("kvserver")
        for product, (theirs, variant) in sorted(best.items()):
            both = ours, theirs
            ratio = number(ours.rate / theirs.rate, 2)
            figures = [f"{1000 / one.rate:.2f} ms" if row["is_latency"] else number(one.rate) for one in both]
            peer = f"{product}, {variant}" if variant else product
            line = [name, peer, *figures, ratio]
            if ours.longest_wait_seconds:
                marker = "locks"
                line += [f"{number(1000 * one.longest_wait_seconds)} ms" for one in both]
            else:
                marker = "delayed" if row.get("is_delayed") else "coordination"
            lines.setdefault(marker, []).append([*line, *map(cores, both)])
    found = {"coordination-machine": machine(run)}
    if "seconds" in run:
        found["coordination-machine"] += f"\nThe standard duration of a run was {run['seconds']:g} s."
    found |= {marker: table(HEADS[marker], lines[marker]) for marker in lines}
    if probes := run.get("probes"):
        paths = [[path, f"{1000 * median(probe[path] for probe in probes):.2f} ms"] for path in probes[0]]
        found["relay"] = table(["round trip of one byte", "measured"], paths)
    return found


def cores(result: Measurement) -> str:
    """Format the CPU use of the clients, of their server, and of the relay if it used any."""
    relay = f" + {result.relay_cores:.2f}" if result.relay_cores else ""
    return client_and_server_cores(result) + relay


def _fastest(variants: dict[str, list[list[float]]]) -> tuple[Measurement, str]:
    return max((_combined(results), name) for name, results in variants.items())


def _combined(results: list[list[float]]) -> Measurement:
    """Return the medians of the rounds, with the longest wait of any round."""
    medians = Measurement(*map(median, zip(*results, strict=True)))
    return medians._replace(longest_wait_seconds=max(Measurement(*one).longest_wait_seconds for one in results))
