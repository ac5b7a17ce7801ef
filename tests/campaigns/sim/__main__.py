"""``python -m tests.campaigns.sim``: many seeds, or one again.

python -m tests.campaigns.sim --seeds 1000              a thousand runs on all cores, with counts of faults
python -m tests.campaigns.sim --seed 17 --trace         one run with all that happens in it
python -m tests.campaigns.sim --mutants                 members with known bugs, and which seed finds each
"""

from __future__ import annotations

import argparse
import logging
import os
import sys

from tests.campaigns.sim.campaign import Run, run_many, summary
from tests.campaigns.sim.cluster import Cluster
from tests.campaigns.sim.mutants import MUTANTS
from tests.campaigns.summary import print_summary


def hunt() -> int:
    """Print which seed finds which bug."""
    missed = 0
    print(f"{'seed':>4}  {'bug':<50}  found as")
    for mutant in MUTANTS:
        seed, how = mutant.hunt()
        missed += seed < 0
        print(f"{seed if seed >= 0 else 'none':>4}  {mutant.name:<50}  {how[:120]}", flush=True)
    print_summary(f"{len(MUTANTS) - missed} of {len(MUTANTS)} planted bugs found")
    return min(missed, 1)


def main() -> int:
    """Run."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.sim", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--seeds", type=int, default=100, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--seed", type=int, help="this one alone, in this process")
    parser.add_argument("--trace", action="store_true", help="print all that happens in it")
    parser.add_argument("--mutants", action="store_true", help="look for known bugs instead")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    if options.mutants:
        return hunt()
    if options.seed is not None:
        cluster = Cluster(options.seed, log=print if options.trace else None)
        cluster.run()
        print(
            f"seed {options.seed}: nothing wrong in {cluster.world.now:.0f} simulated seconds; {cluster.world.counts}"
        )
        return 0
    runs: list[Run] = []
    for run in run_many(range(options.first, options.first + options.seeds), options.processes):
        runs.append(run)
        if run.violation is not None:
            print(f"seed {run.seed}: {run.violation}", flush=True)
        if len(runs) % 100 == 0:
            print(f"{len(runs)} seeds done", flush=True)
    print(summary(runs))
    failed = sum(run.violation is not None for run in runs)
    seconds = sum(run.simulated_seconds for run in runs)
    print_summary(f"{len(runs):,} runs over {seconds:,.0f} simulated seconds; {failed} violations")
    return min(1, failed)


if __name__ == "__main__":
    sys.exit(main())
