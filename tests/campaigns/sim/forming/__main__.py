"""``python -m tests.campaigns.sim.forming``: many seeds, or one again.

python -m tests.campaigns.sim.forming --seeds 100000      with counts of what happened
python -m tests.campaigns.sim.forming --seed 17           one run with all that happens in it
python -m tests.campaigns.sim.forming --mutants           deliberate bugs, and which seed finds each
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter

from tests.campaigns.sim.forming.mutants import BUGS
from tests.campaigns.sim.forming.simulation import Simulation
from tests.campaigns.summary import print_summary


def campaign(seeds: range) -> int:
    """Run seeds, print what happened, and return how many failed."""
    times: Counter[str] = Counter()
    runs: Counter[str] = Counter()
    failed = 0
    for done, seed in enumerate(seeds, 1):
        simulation = Simulation(seed)
        try:
            simulation.run()
        except Exception as error:
            failed += 1
            print(f"seed {seed}: {error!r}", flush=True)
        times.update(simulation.counts)
        runs.update(simulation.counts.keys())
        if done % 5000 == 0:
            print(f"{done} seeds done", flush=True)
    print(f"{'times':>9} {'seeds':>7}")
    for event in sorted(times):
        print(f"{times[event]:>9} {runs[event]:>7}  {event}")
    print_summary(f"{len(seeds):,} simulated runs; {failed} violations")
    return failed


def hunt(seeds: range) -> int:
    """Print which seed finds which bug, trying its known seed first, and return how many were missed."""
    missed = 0
    for bug in BUGS:
        seed = bug.hunt([bug.seed, *seeds])
        missed += seed is None
        print(f"{seed!s:>5}  {bug.name}: {bug.found_as}", flush=True)
    print_summary(f"{len(BUGS) - missed} of {len(BUGS)} planted bugs found")
    return missed


def main() -> int:
    """Run."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.sim.forming", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("--seeds", type=int, default=5000, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--seed", type=int, help="trace this one alone")
    parser.add_argument("--mutants", action="store_true", help="look for deliberate bugs instead")
    options = parser.parse_args()
    if options.seed is not None:
        Simulation(options.seed, print).run()
        return 0
    return min(1, (hunt if options.mutants else campaign)(range(options.first, options.first + options.seeds)))


if __name__ == "__main__":
    sys.exit(main())
