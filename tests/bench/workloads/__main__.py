"""``python -m tests.bench.workloads``, ``make bench NAME=recipes``: runs each row on a fresh server.

The same library runs on kvserver and on etcd, with one and three members. Other products are in ``tests.bench.peers``.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from itertools import product
from pathlib import Path

from recipes.errors import ClientError
from tests.bench import report
from tests.bench.__main__ import FAILURES
from tests.bench.servers import BenchCluster, use_etcd
from tests.bench.workloads import contention, latency, programs, rates, reads
from tests.bench.workloads.tables import COLUMNS, Column, Figures, tables
from tests.support.etcd import newest

RATES = {rate.name: rate for rate in (*rates.OPERATIONS, *rates.QUEUES)}
ROWS = (*RATES, contention.ONE_LOCK, latency.WAKE_UP, "reads a revision ago")


def measure(name: str, column: Column, directory: Path, seconds: float) -> dict[str, float]:
    """Return the figures of one measurement by row."""
    rate = RATES.get(name)
    with closing(BenchCluster(column.kind, directory, column.members)) as server:
        if name == contention.ONE_LOCK:
            return contention.measure(server.endpoint, seconds)
        if rate is None:
            return latency.measure(server.endpoint) if name == latency.WAKE_UP else reads.measure(server)
        programs.fill_queue(server.endpoint, rate.backlog)
        return {rate.name: rates.measure(rate, rate.program, server.endpoint, seconds)}


def _scope(rows: Sequence[str], columns: Sequence[Column]) -> str:
    """Describe which figures a run measures, or return an empty string if it measures all."""
    parts = []
    if len(rows) < len(ROWS):
        parts.append(" and ".join(f'"{name}"' for name in rows))
    if len(columns) < len(COLUMNS):
        parts.append(" and ".join(f'"{column.head}"' for column in columns))
    return " under ".join(parts)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench.workloads", description="locks, queues and lists on kvserver and etcd"
    )
    names = [column.name for column in COLUMNS]
    parser.add_argument("--rounds", type=int, default=3, help="runs of each row, about five minutes for all")
    parser.add_argument("--seconds", type=float, default=1.5, help="length of a run")
    parser.add_argument("--only", nargs="+", metavar="WORDS", help="rows whose name has one of these")
    parser.add_argument("--on", nargs="+", choices=names, help="columns; the leader gets the load")
    parser.add_argument("--dir", type=Path, default="/var/tmp", help="the data directory; a disk, not a tmpfs")
    parser.add_argument("--json", type=Path, metavar="PATH", help="write all runs, for tests.tools.bench_pages")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the tables; return 1 if a run failed."""
    parser = _parser()
    options = parser.parse_args(arguments)
    rows = [name for name in ROWS if any(words.lower() in name.lower() for words in options.only or [""])]
    if not rows:
        parser.error("--only matches none of the rows:\n" + "\n".join(ROWS))
    if not options.dir.is_dir() or report.file_system(options.dir) == "tmpfs":
        parser.error(f"--dir={options.dir}: choose a directory on a disk; on a tmpfs a sync costs nothing")
    columns = [column for column in COLUMNS if not options.on or column.name in options.on]
    use_etcd(newest().etcd)
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir) as directory:
        facts = report.environment(Path(directory))
    figures: Figures = {}
    run = {"environment": facts, "rounds": options.rounds, "seconds": options.seconds, "workloads": figures}
    run["scope"] = _scope(rows, columns)
    code = 0
    for _, name, column in product(range(options.rounds), rows, columns):
        try:
            with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir) as directory:
                found = measure(name, column, Path(directory), options.seconds)
        except (*FAILURES, ClientError) as error:
            print(f"FAILED: {name}, {column.name}: {error}", file=sys.stderr)
            code = 1
            continue
        for row, figure in found.items():
            figures.setdefault(row, {}).setdefault(column.name, []).append(figure)
            print(f"{time.monotonic() - began:4.0f} s  {row}, {column.name}: {figure:,.1f}", file=sys.stderr)
        if options.json:
            options.json.write_text(json.dumps(run, indent=1))
    print(*tables(run).values(), sep="\n\n")
    return code


if __name__ == "__main__":
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
