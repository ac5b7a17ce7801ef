"""Apply random logs by different paths, and check that the replicas never diverge."""

from __future__ import annotations

import argparse
import sys
import traceback
from collections import Counter

from tests.campaigns.replicas.planted import BUGS
from tests.campaigns.replicas.small_limits import shrink_limits
from tests.campaigns.summary import print_summary


def main() -> int:
    """Run the campaign until its first violation, and return 1 if there is one."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.replicas", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first run")
    parser.add_argument("--runs", type=int, default=250, help="the number of consecutive seeds")
    parser.add_argument("--planted", choices=BUGS, help="insert this bug")
    options = parser.parse_args()

    # Shrink the limits before importing the campaign, because it imports the store, which copies the limits on import.
    shrink_limits()
    from tests.campaigns.replicas.campaign import run

    if options.planted:
        BUGS[options.planted].start()
    counts: Counter[str] = Counter()
    for seed in range(options.seed, options.seed + options.runs):
        try:
            run(seed, counts)
        except Exception:
            traceback.print_exc()
            print_summary(f"a violation; repeat it with --seed={seed} --runs=1")
            return 1
    print("Checked", ", ".join(f"{count:,} {name}" for name, count in sorted(counts.items())))
    print_summary(f"{options.runs:,} runs with {counts['entries']:,} applied entries; 0 violations")
    return 0


if __name__ == "__main__":
    sys.exit(main())
