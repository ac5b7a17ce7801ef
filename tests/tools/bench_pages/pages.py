"""Writes the figures of runs into the pages: ``python -m tests.tools.bench_pages.pages RUN.json ...``.

A run is the file that a benchmark writes with ``--json``. Pass the runs of ``python -m tests.bench`` for one and for
three members together, because they share a table. Each table replaces the text between ``<!-- bench NAME -->`` and
``<!-- end -->``; tables that no run covers are left unchanged. A run with a ``scope`` has measured only some rows or
columns. It replaces only those figures, and the page then describes both runs.

The README and the manual quote some rows of those tables, which ``summaries`` selects. Without a run, the command only
updates these quotations.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.bench.case import BUSY_CORES
from tests.bench.cases import ENCRYPTED, SIX
from tests.bench.cluster import tables as cluster
from tests.bench.coordination import tables as coordination
from tests.bench.figures import geometric_mean
from tests.bench.fixed import PERCENTILES
from tests.bench.markdown import Line, machine, number, table
from tests.bench.outbox import tables as outbox
from tests.bench.peers import tables as peers
from tests.bench.round_trips import tables as round_trips
from tests.bench.servers import TLS, TLS_ALONE
from tests.bench.workloads import tables as workloads
from tests.tools.bench_pages.publishing import excerpt, merge_figures, merge_machines
from tests.tools.bench_pages.summaries import summaries
from tests.tools.pages import ROOT

OURS, THEIRS = "kvserver", "etcd"
RESULTS = ROOT / "tests/bench/RESULTS.md"
PLACE = re.compile(r"(<!-- bench ([a-z-]+) -->\n)(.*?)(<!-- end -->)", re.DOTALL)

MEAN = "geometric mean of these six"
GROWTH = ", growth"
UNITS = {"us": "microseconds", "B": "bytes"}

Run = dict[str, Any]

BENCHMARKS: dict[str, Callable[[Run], dict[str, str]]] = {
    "cluster": cluster.tables,
    "coordination": coordination.tables,
    "outbox": outbox.tables,
    "peers": peers.tables,
    "round_trips": round_trips.tables,
    "workloads": workloads.tables,
}
"""The function that builds a run's tables, by the key that holds its figures."""


def pages() -> list[Path]:
    """Return the files that have generated tables."""
    return [RESULTS, ROOT / "README.md", ROOT / "docs/explanation/speed.md"]


class Runs:
    """The rows of some runs, by name. A later run overrides the rows of an earlier one."""

    def __init__(self, runs: Sequence[Run]) -> None:
        self.runs = [run for run in runs if "rows" in run]
        self.others = [run for run in runs if "rows" not in run]
        self.rows = {(run["environment"]["members"], row["name"]): row for run in self.runs for row in run["rows"]}

    def median(self, name: str, server: str, members: int = 1) -> float | None:
        """Return a figure, or None if it was not measured."""
        row = self.rows.get((members, name))
        return row["medians"][server] if row else None

    def ratio(self, name: str, members: int = 1) -> float | None:
        """Return how many times better kvserver is than etcd."""
        row = self.rows.get((members, name))
        return row["ratio"] if row else None

    def names(self, part: str, members: int = 1) -> list[str]:
        """Return the names of a part's rows."""
        return [name for (size, name), row in self.rows.items() if row["part"] == part and size == members]

    def cases(self, part: str, members: int = 1) -> list[str]:
        """Return the names of a part's cases."""
        return list(dict.fromkeys(self.rows[members, name]["case"] for name in self.names(part, members)))


def _both(*labels: str, ratio: bool = False) -> list[str]:
    """Return the column headings of both servers for each label.

    >>> _both("1 member", ratio=True)
    ['kvserver, 1 member', 'etcd, 1 member', 'ratio, 1 member']
    """
    return [f"{word}, {label}" for label in labels for word in (OURS, THEIRS, "ratio")[: 2 + ratio]]


def _mean(ratios: Iterable[float | None]) -> float | None:
    """Return the geometric mean, or None if a ratio is missing."""
    every = list(ratios)
    found = [ratio for ratio in every if ratio is not None]
    return geometric_mean(found) if len(found) == len(every) else None


def _six_means(runs: Runs) -> list[str]:
    """Return the mean ratio of the six loads for one member and for three."""
    return [number(_mean(runs.ratio(case.name, members) for case in SIX), 2) for members in (1, 3)]


def calls(runs: Runs) -> str:
    """Return the throughput of one and three members."""
    six = [case.name for case in SIX]
    lines = []
    for name in dict.fromkeys([*six, *runs.names("calls"), *runs.names("calls", 3)]):
        row = runs.rows.get((1, name)) or runs.rows.get((3, name))
        unit = "" if row is None else row["unit"].strip()
        line = [words(name) + (" (ms)" if unit == "ms" else "")]
        digits = {"ms": 1, "cores": 2}.get(unit, 0)
        for members in (1, 3):
            line += [number(runs.median(name, server, members), digits) for server in (OURS, THEIRS)]
            line.append(number(runs.ratio(name, members), 2))
        lines.append(line)
    means = _six_means(runs)
    lines.insert(len(six), [MEAN, "", "", means[0], "", "", means[1]])
    return table(["ops/s", *_both("1 member", "3 members", ratio=True)], lines)


def encrypted(runs: Runs) -> str:
    """Return the throughput of an authenticated user over TLS, on a shared and on a separate gRPC port."""
    lines = []
    for case in SIX:
        line = [words(case.name)]
        for door in (TLS, TLS_ALONE):
            name = f"{case.name}, {door}"
            line += [*(number(runs.median(name, server)) for server in (OURS, THEIRS)), number(runs.ratio(name), 2)]
        lines.append(line)
    means = [number(_mean(runs.ratio(case.name) for case in ENCRYPTED[door]), 2) for door in (TLS, TLS_ALONE)]
    lines.append(["geometric mean", "", "", means[0], "", "", means[1]])
    shaped = {case.name for cases in ENCRYPTED.values() for case in cases}
    for name in sorted(set(runs.names("TLS")) - shaped):
        figures = [number(runs.median(name, server)) for server in (OURS, THEIRS)]
        lines.append([name.removesuffix(f", {TLS}"), *figures, number(runs.ratio(name), 2), "", "", ""])
    return table(["ops/s", *_both("shared port", "gRPC port", ratio=True)], lines)


def words(name: str) -> str:
    """Return a row's name as the documentation shows it.

    >>> words("put 1x1"), words("range 100x1"), words("txn (compare, put) 10x100")
    ('put, 1 client', 'range, 100 connections', 'txn (compare, put), 10 connections x 100 calls')
    """
    if name.endswith(BUSY_CORES):
        return words(name.removesuffix(BUSY_CORES)) + BUSY_CORES
    found = re.fullmatch(r"(.*) (\d+)x(\d+)", name)
    if found is None or "streams" in name:
        return name
    what, connections, streams = found[1], int(found[2]), int(found[3])
    if streams > 1:
        return f"{what}, {connections} connections x {streams} calls"
    return f"{what}, {connections} connections" if connections > 1 else f"{what}, 1 client"


def _tails(runs: Runs, kind: str, extra: Callable[[str, int], list[str]]) -> list[Line]:
    lines: list[Line] = []
    for members in (1, 3):
        for case in runs.cases("tails", members):
            figures = [
                number(runs.median(f"{case}: {call}, {kind}", server, members), 1)
                for call in ("reads", "writes")
                for server in (OURS, THEIRS)
            ]
            lines.append([case.removeprefix("beside "), *figures, *extra(case, members)])
    return lines


def tails(runs: Runs) -> str:
    """Return the p99 latency of small reads and writes during large operations."""
    head = ["p99 latency (ms) during", *_both("reads", "writes")]
    return table(head, _tails(runs, "p99", lambda case, members: []))


def longest(runs: Runs) -> str:
    """Return the maximum latency of reads and writes during large operations, and kvserver's longest step."""

    def step(case: str, members: int) -> list[str]:
        bound = runs.median(f"{case}: longest step of the loop, at most", OURS, members)
        return [f"up to {bound:.0f}" if bound is not None else ""]

    head = ["maximum latency (ms) during", *_both("reads", "writes"), "kvserver, longest step"]
    return table(head, _tails(runs, "longest", step))


def fixed(runs: Runs) -> str:
    """Return the latencies under a fixed load."""
    lines = []
    for case in runs.cases("fixed"):
        call = case.split()[0]
        rate = number(runs.median(f"{case}: calls", OURS))
        figures = [
            number(runs.median(f"{case}: {each}", server), 2) for each in PERCENTILES for server in (OURS, THEIRS)
        ]
        lines.append([f"{call}, {rate} ops/s", *figures])
    return table(["latency (ms)", *_both(*PERCENTILES)], lines)


def size(runs: Runs) -> str:
    """Return the cost per key, watcher, lease and MiB at full size, and its ratio to the cost at a tenth."""
    lines = []
    for name in runs.names("size"):
        cost = name.removesuffix(GROWTH)
        if cost != name:
            unit = runs.rows[1, cost]["unit"]
            figures = []
            for server in (OURS, THEIRS):
                each = runs.median(cost, server)
                figures += [number(each, 1 if each and each < 100 else 0), number(runs.median(name, server), 2)]
            lines.append([f"{cost} ({UNITS[unit]})", *figures])
    return table(["cost", "kvserver", "kvserver, growth", "etcd", "etcd, growth"], lines)


def restarts(runs: Runs) -> str:
    """Return the other measurements with the largest number of keys, except memory, which the sizing page gives."""
    lines = []
    for name in runs.names("size"):
        if " a " not in name and "resident memory" not in name:
            unit = runs.rows[1, name]["unit"]
            digits = 2 if unit == "s" else 0
            lines.append([f"{name} ({unit})", *(number(runs.median(name, each), digits) for each in (OURS, THEIRS))])
    return table(["measurement", "kvserver", "etcd"], lines)


TABLES: dict[str, tuple[str, Callable[[Runs], str]]] = {
    "calls": ("calls", calls),
    "tails": ("tails", tails),
    "longest": ("tails", longest),
    "encrypted": ("TLS", encrypted),
    "fixed": ("fixed", fixed),
    "size": ("size", size),
    "restarts": ("size", restarts),
}
"""The name of each table, the part that it needs, and the function that builds it."""


def tables(runs: Runs) -> dict[str, str]:
    """Return each table whose part was measured, by name."""
    parts = {row["part"] for row in runs.rows.values()}
    found: dict[str, str] = {}
    for run in runs.runs:
        is_large = any(row["part"] == "size" for row in run["rows"])
        found.setdefault("size-machine" if is_large else "machine", machine(run))
    found |= {name: compose(runs) for name, (part, compose) in TABLES.items() if part in parts}
    return found


def _measured(runs: Runs) -> Iterator[tuple[str, str, str]]:
    """Yield the name and the text of each table, with the scope of its run."""
    scope = " and ".join(run["scope"] for run in runs.runs if "scope" in run)
    for name, text in tables(runs).items():
        yield name, text, scope
    for run in runs.others:
        for key in BENCHMARKS.keys() & run.keys():
            for name, text in BENCHMARKS[key](run).items():
                yield name, text, run.get("scope", "")


def updated(places: dict[str, str], runs: Runs) -> dict[str, str]:
    """Return the new text of each place that the runs cover and of the summaries, given the present texts."""
    found: dict[str, str] = {}
    for name, text, scope in _measured(runs):
        old = found.get(name, places.get(name, ""))
        new = excerpt(name, text)
        if scope and name.endswith("machine"):
            new = merge_machines(old, new, scope)
        elif scope:
            new = merge_figures(old, new)
        found[name] = new
    return found | summaries(places | found)


def with_figures(text: str, found: dict[str, str]) -> str:
    """Return a page's text with the tables in their places."""
    return PLACE.sub(lambda place: f"{place[1]}{found[place[2]]}\n{place[4]}" if place[2] in found else place[0], text)


def present_places() -> dict[str, str]:
    """Return the text that each place has now."""
    return {place[2]: place[3] for page in pages() for place in PLACE.finditer(page.read_text())}


def write(runs: Runs) -> None:
    """Write the figures of the runs into the pages."""
    found = updated(present_places(), runs)
    for page in pages():
        old = page.read_text()
        if (new := with_figures(old, found)) != old:
            page.write_text(new)
            print(f"wrote {page}")


def main(arguments: Sequence[str] | None = None) -> int:
    """Write or print the tables."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.bench_pages.pages", description=__doc__)
    parser.add_argument("runs", nargs="*", type=Path, metavar="RUN.json", help="what --json of tests.bench wrote")
    parser.add_argument("--print", action="store_true", help="write nothing; also shows the tables that no page has")
    options = parser.parse_args(arguments)
    runs = Runs([json.loads(path.read_text()) for path in options.runs])
    if options.print:
        print("\n\n".join(f"{name}:\n\n{text}" for name, text in updated(present_places(), runs).items()))
    else:
        write(runs)
    return 0


if __name__ == "__main__":
    sys.exit(main())
