"""``python -m tests.bench.workloads``, ``make bench-recipes``: runs each row on a fresh server.

By default it measures what the table of ratios needs, on one member, etcd and Redis. ``--all`` measures every table.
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
from tests.bench.workloads import contention, latency, on_redis, programs, rates, reads
from tests.bench.workloads.tables import COLUMNS, ETCD_1, ETCD_ROWS, OURS_1, RATIO_ROWS, REDIS, Column, Figures, tables
from tests.support.etcd import newest

RATES = {rate.name: rate for rate in (*rates.OPERATIONS, *rates.QUEUES)}
ROWS = (*RATES, contention.ONE_LOCK, latency.WAKE_UP, "reads a revision ago")


def measure(name: str, column: Column, directory: Path, seconds: float) -> dict[str, float]:
    """Return the figures of one measurement by row. The result is empty if the column has no such row."""
    if name == contention.ONE_LOCK:
        return _measure_contention(column, directory, max(seconds, contention.SECONDS_MIN))
    rate = RATES.get(name)
    if column == REDIS:
        if rate is None or rate.on_redis is None:
            return {}
        with on_redis.RedisProcess(data_dir=directory) as redis:
            if rate.backlog:
                on_redis.fill_queue(redis.endpoint, rate.backlog)
            return {rate.name: rates.measure(rate, rate.on_redis, redis.endpoint, seconds)}
    with closing(BenchCluster(column.kind, directory, column.members)) as server:
        if rate is None:
            return latency.measure(server.endpoint) if name == latency.WAKE_UP else reads.measure(server)
        programs.fill_queue(server.endpoint, rate.backlog)
        return {rate.name: rates.measure(rate, rate.program, server.endpoint, seconds)}


def _measure_contention(column: Column, directory: Path, seconds: float) -> dict[str, float]:
    if column == REDIS:
        with on_redis.RedisProcess(data_dir=directory) as redis:
            return contention.measure(contention.redis_locks, redis.endpoint, seconds)
    with closing(BenchCluster(column.kind, directory, column.members)) as server:
        return contention.measure(contention.recipe_locks, server.endpoint, seconds)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench.workloads", description="locks, queues and lists beside etcd and Redis"
    )
    names = [column.name for column in COLUMNS]
    parser.add_argument("--all", action="store_true", help="every row on every server; about five minutes per round")
    parser.add_argument("--rounds", type=int, default=5, help="runs of each row; the tables show the median")
    parser.add_argument("--seconds", type=float, default=1.5, help="length of a run")
    parser.add_argument("--only", nargs="+", metavar="WORDS", help="rows whose name has one of these")
    parser.add_argument("--on", nargs="+", choices=names, help="columns; the leader gets the load")
    parser.add_argument("--dir", type=Path, default="/var/tmp", help="the data directory; a disk, not a tmpfs")
    parser.add_argument("--json", type=Path, metavar="PATH", help="write all runs, for python -m tests.bench.pages")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the tables; return 1 if a run failed."""
    parser = _parser()
    options = parser.parse_args(arguments)
    rows = [name for name in ROWS if options.all or name in RATIO_ROWS]
    if options.only:
        rows = [name for name in ROWS if any(words.lower() in name.lower() for words in options.only)]
    if not rows:
        parser.error("--only matches none of the rows:\n" + "\n".join(ROWS))
    if not options.dir.is_dir() or report.file_system(options.dir) == "tmpfs":
        parser.error(f"--dir={options.dir}: choose a directory on a disk; on a tmpfs a sync costs nothing")
    columns = list(COLUMNS) if options.all else [OURS_1, ETCD_1, REDIS]
    if options.on:
        columns = [column for column in COLUMNS if column.name in options.on]
    if REDIS in columns and (missing := on_redis.missing()):
        print("Redis is left out.", *missing, sep="\n  ", file=sys.stderr)
        columns.remove(REDIS)
    use_etcd(newest().etcd)
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir) as directory:
        facts = {**report.environment(Path(directory)), "others": on_redis.versions() if REDIS in columns else ""}
    figures: Figures = {}
    run = {"environment": facts, "rounds": options.rounds, "seconds": options.seconds, "workloads": figures}
    code = 0
    for _, name, column in product(range(options.rounds), rows, columns):
        if column == ETCD_1 and name not in ETCD_ROWS and not (options.all or options.on):
            continue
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
    print(*tables([run], every=options.all or bool(options.only or options.on)).values(), sep="\n\n")
    return code


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # the servers end with it
    sys.exit(main())
