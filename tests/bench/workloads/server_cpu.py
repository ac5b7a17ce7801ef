"""``python -m tests.bench.workloads.server_cpu [COMMIT]``: the server's CPU time per lock cycle and per queue item.

Compares this checkout's server with that of a commit, by default the last release. Both get the same clients, from this
checkout. The runs alternate, each on a fresh server, and the result is the median of the pairs' ratios.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median

from tests.bench.markdown import number, table
from tests.bench.servers import PROGRAMS, BenchCluster
from tests.bench.versions import cpu_seconds
from tests.bench.workloads import programs, rates
from tests.released.checkout import RELEASES
from tests.released.checkout import server as released_server

ROWS = (rates.LOCKS, rates.ASYNC_LOCK, rates.QUEUE_PREFETCH)
NEW, OLD = "kvserver", "old"


def measure(kind: str, rate: rates.Rate, directory: Path, seconds: float) -> float:
    """Return the microseconds of CPU time that a fresh server uses per operation of a row."""
    with closing(BenchCluster(kind, directory, 1)) as server:
        programs.fill_queue(server.endpoint, rate.backlog)
        clock = partial(cpu_seconds, server.process.pid)
        return 1e6 / rates.measure(rate, rate.program, server.endpoint, seconds, clock)


def compare(rate: rates.Rate, parent: Path, pairs: int, seconds: float) -> list[str]:
    """Measure a row on both servers in turn, and return its line of the table."""
    runs: dict[str, list[float]] = {NEW: [], OLD: []}
    for pair in range(pairs):
        for kind in (NEW, OLD) if pair % 2 else (OLD, NEW):
            with tempfile.TemporaryDirectory(prefix="bench-", dir=parent) as directory:
                runs[kind].append(measure(kind, rate, Path(directory), seconds))
        print(f"{rate.name}: {runs[NEW][-1]:.0f} us against {runs[OLD][-1]:.0f} us", file=sys.stderr)
    ratio = median(new / old for new, old in zip(runs[NEW], runs[OLD], strict=True))
    return [rate.name, number(median(runs[NEW])), number(median(runs[OLD])), number(ratio, 2)]


def main() -> None:
    """Compare and print the table."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench.workloads.server_cpu", description="the server's CPU time beside another commit's"
    )
    parser.add_argument("old", nargs="?", default=RELEASES[-1], help="the other commit; the last release by default")
    parser.add_argument("--pairs", type=int, default=5, help="runs of each row on each server")
    parser.add_argument("--seconds", type=float, default=1.5, help="length of a run")
    parser.add_argument("--only", default="", metavar="WORDS", help="rows whose name has these")
    parser.add_argument("--dir", type=Path, default="/var/tmp", help="the data directory")
    options = parser.parse_args()
    rows = [rate for rate in ROWS if options.only in rate.name]
    if not rows:
        parser.error("--only matches none of the rows:\n" + "\n".join(rate.name for rate in ROWS))
    PROGRAMS[OLD] = released_server(options.old)
    lines = [compare(rate, options.dir, options.pairs, options.seconds) for rate in rows]
    print(table(["server CPU time per operation (µs)", "this checkout", options.old, "ratio"], lines))


if __name__ == "__main__":
    main()
