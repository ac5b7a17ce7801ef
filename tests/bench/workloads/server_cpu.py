"""``python -m tests.bench.workloads.server_cpu [COMMIT]``: the server's CPU time per lock cycle and per queue item.

Compares this checkout with a commit, by default the last release. Each server gets the requests of its own library,
unless ``--same-library`` is set. The runs alternate, each on a fresh server, and the result is the median of the pairs'
ratios.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.bench.load import cpu_seconds
from tests.bench.markdown import number, table
from tests.bench.servers import PROGRAMS, BenchCluster
from tests.bench.workloads import programs, rates
from tests.compatibility.released.checkout import LATEST, ROOT, checkout

ROWS = {rate.name: rate for rate in (rates.LOCKS, rates.ASYNC_LOCK, rates.QUEUE_PREFETCH)}
MODULE = "tests.bench.workloads.server_cpu"


class Version(NamedTuple):
    """The directories with the code of the server and of the library."""

    server: Path
    library: Path


def load(row: str, endpoint: str, pid: str, seconds: str) -> None:
    """Run a row against a server, and print the microseconds of its CPU time per operation."""
    rate = ROWS[row]
    programs.fill_queue(endpoint, rate.backlog)
    print(1e6 / rates.measure(rate, rate.program, endpoint, float(seconds), partial(cpu_seconds, int(pid))))


def measure(version: Version, row: str, directory: Path, seconds: float) -> float:
    """Return the result of :func:`load` on a fresh server. It runs in a process that imports the version's library."""
    kind = str(version.server)
    PROGRAMS[kind] = ("env", f"PYTHONPATH={version.server}", sys.executable, "-P", "-m", "kvserver")
    environment = os.environ | {"PYTHONPATH": f"{version.library}{os.pathsep}{ROOT}"}
    program = f"import sys, {MODULE} as bench; bench.load(*sys.argv[1:])"
    with closing(BenchCluster(kind, directory, 1)) as server:
        arguments = [row, server.endpoint, str(server.process.pid), str(seconds)]
        # Not from the checkout's root: the load's child processes would import the library from there.
        output = subprocess.check_output([sys.executable, "-c", program, *arguments], env=environment, cwd=directory)
    return float(output)


def compare(new: Version, old: Version, row: str, options: argparse.Namespace) -> list[str]:
    """Measure a row on both versions in turn, and return its line of the table."""
    runs: dict[Version, list[float]] = {new: [], old: []}
    for pair in range(options.pairs):
        for version in (new, old) if pair % 2 else (old, new):
            with tempfile.TemporaryDirectory(prefix="bench-", dir=options.dir) as directory:
                runs[version].append(measure(version, row, Path(directory), options.seconds))
        print(f"{row}: {runs[new][-1]:.0f} µs against {runs[old][-1]:.0f} µs", file=sys.stderr)
    ratio = median(ours / theirs for ours, theirs in zip(runs[new], runs[old], strict=True))
    return [row, number(median(runs[new])), number(median(runs[old])), number(ratio, 2)]


def main() -> None:
    """Compare and print the table."""
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}", description="the server's CPU time beside a commit's")
    parser.add_argument("old", nargs="?", default=LATEST, help="the other commit; the last release by default")
    parser.add_argument("--same-library", action="store_true", help="load both servers with this checkout's library")
    parser.add_argument("--pairs", type=int, default=5, help="runs of each row on each server")
    parser.add_argument("--seconds", type=float, default=1.5, help="length of a run")
    parser.add_argument("--only", default="", metavar="WORDS", help="rows whose name has these")
    parser.add_argument("--dir", type=Path, default="/var/tmp", help="the data directory")
    options = parser.parse_args()
    rows = [row for row in ROWS if options.only in row]
    if not rows:
        parser.error("--only matches none of the rows:\n" + "\n".join(ROWS))
    released = checkout(options.old)
    new = Version(ROOT, ROOT)
    old = Version(released, ROOT if options.same_library else released)
    lines = [compare(new, old, row, options) for row in rows]
    print(table(["server CPU time per operation (µs)", "this checkout", options.old, "ratio"], lines))


if __name__ == "__main__":
    main()
