"""Long-lived services and members outlive many instances, lock and topic names, and settings. Nothing may keep growing.

For each instance there are ten names and one change of the settings.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter

from tests.campaigns.ageing.campaign import NAMES_PER_INSTANCE, run
from tests.campaigns.ageing.growth import levels
from tests.campaigns.summary import print_summary


def main() -> int:
    """Run the campaign, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.ageing", description=__doc__)
    parser.add_argument("--generations", type=int, default=50, help="at least 4")
    parser.add_argument("--generation-size", type=int, default=20, help="how many instances run together")
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--seed", type=int, default=7, help="chooses the names")
    options = parser.parse_args()
    if options.generations < 4:
        parser.error("--generations must be at least 4, because the quarters of the run are compared")
    instances = options.generations * options.generation_size
    campaign = run(**vars(options))
    print("The lowest count in each quarter of the run:")
    for what, samples in campaign.samples.items():
        print(f"  {what}: {levels(samples)}")
    print("The remaining keys:", dict(Counter(key.partition("/")[0] for key in campaign.keys)))
    growing = campaign.growing
    print_summary(
        f"{instances:,} instances, {instances * NAMES_PER_INSTANCE:,} lock and topic names and {instances:,} settings "
        f"changes, with client certificates and roles; "
        f"{len(growing)} of {len(campaign.samples)} counts kept growing"
    )
    for what, samples in growing.items():
        print(f"growing: {what}: {samples}")
    return 1 if growing else 0


if __name__ == "__main__":
    sys.exit(main())
