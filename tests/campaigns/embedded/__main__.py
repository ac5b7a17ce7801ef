"""``python -m tests.campaigns.embedded``: random faults of embedded servers, their users and their directories.

First, servers and users are killed, also at start and exit. That fails on a second server for one directory, on a
server that outlives its users, on a user that was not killed and did not finish, and on a lost write that was
acknowledged. Then directories and lock files are copied, restored, moved and deleted. That fails if the store does not
open, or a write is lost that was not replaced by the event itself. The seed fixes the choices, but not the timing.
"""

from __future__ import annotations

import argparse
import logging
import math
import multiprocessing
import os
import random
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from kvserver.system.embedded_files import IDLE_VARIABLE
from tests.campaigns.embedded.census import Census
from tests.campaigns.embedded.directory_lane import run_directory_lane
from tests.campaigns.embedded.lane import IDLE_SECONDS, run_lane
from tests.campaigns.summary import print_summary

RunLane = Callable[[Path, str, int], tuple[Counter[str], int]]


def run_lanes(run: RunLane, data_dirs: list[Path], seed: int, count: int, unit: str) -> tuple[str, int]:
    """Share the faults among the directories, and print them by kind. Return a summary, and the number of writes."""
    share = math.ceil(count / len(data_dirs))
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(len(data_dirs), spawn, logging.disable, (logging.WARNING,)) as pool:
        lanes = [pool.submit(run, each, f"{seed} {each.name}", share) for each in data_dirs]
        results = [lane.result() for lane in lanes]
    faults = sum((counts for counts, _ in results), Counter[str]())
    for kind, number in sorted(faults.items()):
        print(f"{number:6} {kind}")
    return f"{faults.total():,} {unit}", sum(writes for _, writes in results)


def main() -> None:
    """Run the campaign. After a failure, the directories and their logs are kept."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.embedded", description=__doc__)
    parser.add_argument("--kills", type=int, default=1000)
    parser.add_argument("--events", type=int, default=300, help="copies, restores, moves and deletions")
    parser.add_argument("--lanes", type=int, default=4, help="directories that are tested in parallel")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    options = parser.parse_args()
    os.environ[IDLE_VARIABLE] = str(IDLE_SECONDS)
    folder = Path(tempfile.mkdtemp(prefix="embedded-campaign-")).resolve()
    print(f"seed {options.seed}, in {folder}", flush=True)

    if options.kills:
        data_dirs = [folder / f"lane-{number}" for number in range(options.lanes)]
        with ExitStack() as stack:
            censuses = [stack.enter_context(Census(data_dir)) for data_dir in data_dirs]
            summary, writes = run_lanes(run_lane, data_dirs, options.seed, options.kills, "kills")
        servers_max = max(census.servers_max for census in censuses)
        assert servers_max == 1, f"{servers_max} servers ran on one directory"
        print_summary(f"{summary}; no second server, no orphan, and all {writes:,} acknowledged writes stored")
    if options.events:
        data_dirs = [folder / f"directory-{number}" for number in range(options.lanes)]
        summary, writes = run_lanes(run_directory_lane, data_dirs, options.seed, options.events, "directory events")
        print_summary(
            f"{summary}; the store always opened, and of {writes:,} writes lost only those that an event replaced"
        )
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
