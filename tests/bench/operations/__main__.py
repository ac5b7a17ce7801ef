"""``python -m tests.bench.operations``: the library's calls for a message, a task, a write, a lock and a setting.

It counts the calls of Python functions, built-in functions and resumed coroutines on all threads. The counts repeat
within about 2 %, also on a busy machine. Each version runs with its own server. Exits with 1 if an operation needs
over 5 % more calls than in the last release, and lists the functions that add most.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from tests.bench.markdown import number, table
from tests.compatibility.released.checkout import LATEST, LATEST_VERSION, ROOT, checkout, server
from tests.support.clusters import OURS, ClusterProcesses

RATIO_MAX = 1.05
FUNCTIONS_SHOWN = 5
COUNT_SECONDS_MAX = 1800

Calls = dict[str, Counter[str]]
"""The calls for one operation, by row and function."""


def count(library: Path, server_command: Sequence[str], only: str) -> Calls:
    """Run the rows with the library in a directory, on a new server."""
    environment = os.environ | {"PYTHONPATH": f"{library}{os.pathsep}{ROOT}", "PYTHONHASHSEED": "0"}
    with ClusterProcesses(server_command, 1) as cluster:
        command = [sys.executable, "-P", "-m", "tests.bench.operations.count", cluster.endpoints, only]
        output = subprocess.check_output(command, env=environment, timeout=COUNT_SECONDS_MAX)
    return {row: Counter(calls) for row, calls in json.loads(output).items()}


def report(new: Calls, old: Calls) -> bool:
    """Print the table and the regressions, and return whether every row is within the limit."""
    ratios = {row: new[row].total() / old[row].total() for row in new}
    lines = [[row, number(new[row].total()), number(old[row].total()), number(ratios[row], 3)] for row in new]
    print(table(["calls for one operation", "this version", LATEST_VERSION, "ratio"], lines))
    regressions = [row for row, ratio in ratios.items() if ratio > RATIO_MAX]
    for row in regressions:
        print(f'\n"{row}" needs {ratios[row] - 1:.1%} more calls than in {LATEST_VERSION}. These functions add most:')
        for function, added in (new[row] - old[row]).most_common(FUNCTIONS_SHOWN):
            print(f"{added:8.1f}  {function}")
    return not regressions


def main() -> int:
    """Return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.operations", description=__doc__)
    parser.add_argument("--only", default="", metavar="WORDS", help="the rows that have this in their name")
    only = parser.parse_args().only
    new = count(ROOT, OURS, only)
    if not new:
        parser.error(f"no row has {only!r} in its name; tests/bench/operations/loads.py lists the rows")
    return 0 if report(new, count(checkout(LATEST), server(LATEST), only)) else 1


if __name__ == "__main__":
    sys.exit(main())
