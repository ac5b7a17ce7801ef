"""``python -m tests.campaigns.embedded``: random kills of embedded servers and their users, also at start and exit.

It fails on a second server for one directory, on a server that outlives its users, on a user that was not killed and
did not finish, and on a lost write that was acknowledged. The seed fixes the choices, but not the timing.
"""

from __future__ import annotations

import argparse
import math
import multiprocessing
import os
import random
import shutil
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from kvserver.system.embedded_files import IDLE_VARIABLE
from tests.campaigns.embedded.census import Census
from tests.campaigns.embedded.lane import IDLE_SECONDS, run_lane


def main() -> None:
    """Run the campaign. After a failure, the directories and their logs are kept."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.embedded", description=__doc__)
    parser.add_argument("--kills", type=int, default=1000)
    parser.add_argument("--lanes", type=int, default=4, help="directories that are tested in parallel")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    options = parser.parse_args()
    os.environ[IDLE_VARIABLE] = str(IDLE_SECONDS)
    folder = Path(tempfile.mkdtemp(prefix="embedded-kills-")).resolve()
    print(f"seed {options.seed}, in {folder}", flush=True)

    began = time.monotonic()
    data_dirs = [folder / f"lane-{number}" for number in range(options.lanes)]
    share = math.ceil(options.kills / options.lanes)
    with ExitStack() as stack:
        censuses = [stack.enter_context(Census(data_dir)) for data_dir in data_dirs]
        pool = stack.enter_context(ProcessPoolExecutor(options.lanes, multiprocessing.get_context("spawn")))
        lanes = [pool.submit(run_lane, each, f"{options.seed} {each.name}", share) for each in data_dirs]
        results = [lane.result() for lane in lanes]
    servers_max = max(census.servers_max for census in censuses)
    assert servers_max == 1, f"{servers_max} servers ran on one directory"

    kills = sum((counts for counts, _ in results), Counter[str]())
    for kind, count in sorted(kills.items()):
        print(f"{count:6} {kind}")
    writes = sum(count for _, count in results)
    print(f"{kills.total()} kills in {time.monotonic() - began:.0f} s: ", end="")
    print(f"no second server, no orphan, and all {writes} acknowledged writes are stored")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
