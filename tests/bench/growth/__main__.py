"""``python -m tests.bench.growth``: each operation's cost at two sizes. Exits with 1 if a ratio exceeds its limit."""

from __future__ import annotations

import argparse
import gc
import logging
import os
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.bench.growth import channel_layer, discovery, locks, pubsub, settings, starts, tools, users
from tests.bench.growth.row import FACTOR, Row
from tests.bench.growth.trial import Trial
from tests.campaigns.engine_model import seams
from tests.campaigns.summary import print_summary

TABLES = (discovery, locks, pubsub, starts, settings, channel_layer, users, tools)

WARM_UP_SIZE = 4


def check(row: Row, prefixes: Sequence[str], folder: Path) -> bool:
    """Print a row's costs, and return whether they are within its limits."""
    # Warm up first, because lazy imports would add to the cost of the smaller size, and so hide growth.
    Trial(row, prefixes, folder).run(WARM_UP_SIZE)
    costs = [Trial(row, prefixes, folder).run(size) for size in (row.size, FACTOR * row.size)]
    cells = [row.name, f"{row.size:,}", "bytes" if row.counts_bytes else "calls"]
    has_passed = True
    for small, large, limit in zip(*costs, (row.limit, row.limit, row.requests_limit), strict=True):
        ratio = max(1, large) / max(1, small)
        has_passed &= ratio <= limit
        cells.append(f"{small:,} x {ratio:.1f}" + ("" if ratio <= limit else " (missed)"))
    print("|", " | ".join([*cells, f"{row.limit}, {row.requests_limit}", row.reason]), "|", flush=True)
    return has_passed


def main() -> int:
    """Print the table; return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="measure only the rows whose names contain this text")
    only = parser.parse_args().only
    rows = [(row, table.PREFIXES) for table in TABLES for row in table.ROWS if only in row.name]
    if not rows:
        parser.error(f"no row's name contains {only!r}")
    # Restart with a fixed hash seed, so that the iteration order of sets is reproducible.
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    gc.disable()
    logging.root.addHandler(logging.NullHandler())
    print("| operation | size | unit | library | server | requests | limits of work and requests | reason |")
    print("|---|--:|---|--:|--:|--:|--:|---|")
    with TemporaryDirectory() as folder:
        seams.install()
        missed = [row for row, prefixes in rows if not check(row, prefixes, Path(folder))]
    print_summary(f"{len(rows)} operations at two sizes, with narrow roles; {len(missed)} exceeded their limits")
    return int(bool(missed))


if __name__ == "__main__":
    # Skip the library's exit hooks, which would wait for loops that no longer run.
    try:
        os._exit(main())
    except Exception:
        traceback.print_exc()
        os._exit(1)
