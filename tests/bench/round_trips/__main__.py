"""``python -m tests.bench.round_trips``, ``make bench NAME=round-trips``: sequential round trips of a service.

A proxy makes each round trip so slow that a step's duration, divided by that time, counts them on any machine. The
fraction in a result is CPU time. Each release runs with its own server and library.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from kvserver import __version__
from tests.bench.fleet.processes import environment_for
from tests.bench.round_trips.proxy import DelayProxy
from tests.bench.round_trips.tables import tables
from tests.compatibility.released.checkout import LATEST, LATEST_VERSION, checkout, server
from tests.support.clusters import OURS, ClusterProcesses
from tests.tools.bench_pages import pages

SCENARIO = Path(__file__).with_name("scenario.py")

ROUND_TRIP_SECONDS = 0.2

SCENARIO_SECONDS_MAX = 120.0

COMMITS = {__version__: "", LATEST_VERSION: LATEST}


async def count_round_trips(endpoint: str, library: Path | None, namespace: str) -> dict[str, float]:
    """Run the scenario once with the library in a directory, or with this one. Return the round trips by step."""
    async with DelayProxy(endpoint, ROUND_TRIP_SECONDS) as proxy:
        command = [sys.executable, "-P", str(SCENARIO), proxy.endpoint, endpoint, namespace]
        output = await asyncio.to_thread(
            subprocess.check_output, command, env=environment_for(library), timeout=SCENARIO_SECONDS_MAX
        )
    return {step: seconds / ROUND_TRIP_SECONDS for step, seconds in json.loads(output).items()}


def measure(commit: str, rounds: int) -> list[dict[str, float]]:
    """Return the results of each round for a commit, or for this checkout if it is empty."""
    library = checkout(commit) if commit else None
    with ClusterProcesses(server(commit) if commit else OURS, 1) as cluster:
        return [asyncio.run(count_round_trips(cluster.endpoints, library, f"{number}/")) for number in range(rounds)]


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.round_trips", description="sequential round trips")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each release; the table shows the median")
    parser.add_argument("--json", type=Path, default="bench-round-trips.json", metavar="PATH", help="where all runs go")
    parser.add_argument("--write", action="store_true", help="write the table into the documentation")
    options = parser.parse_args(arguments)
    run = {"round_trips": {release: measure(commit, options.rounds) for release, commit in COMMITS.items()}}
    options.json.write_text(json.dumps(run, indent=1))
    print(tables(run)["round-trips"])
    return pages.main([str(options.json)]) if options.write else 0


if __name__ == "__main__":
    sys.exit(main())
