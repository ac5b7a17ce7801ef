"""Start the real programs on the directories that a power loss could leave."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

from tests.campaigns.power_loss.campaign import run
from tests.campaigns.power_loss.scenarios import SCENARIOS
from tests.campaigns.summary import print_summary


def main() -> int:
    """Run the campaign, and return 1 if any check has failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.power_loss", description=__doc__)
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), help="defaults to all")
    parser.add_argument("--images", type=int, default=20, help="the most power losses to check per scenario")
    parser.add_argument("--seed", type=int, default=0, help="selects the damage and the sample")
    parser.add_argument("--ignore-syncs", metavar="REGEX", help="drop the syncs of matching paths, such as '[.]wal$'")
    options = parser.parse_args()
    if options.images < 1:
        parser.error("--images must be at least 1")
    if shutil.which("strace") is None:
        parser.error("strace is not installed")
    checked = 0
    failed = 0
    for name in options.scenarios:
        home = Path(tempfile.mkdtemp(prefix="power-loss-")).resolve()
        outcome = run(name, home, seed=options.seed, images=options.images, ignored_syncs=options.ignore_syncs)
        checked += outcome.checked
        failed += outcome.failed
        print(f"{name}: checked {outcome.checked} of {outcome.distinct} images, {outcome.failed} failed", flush=True)
        if outcome.failed:
            print(f"The trace and the failed images are in {home}", flush=True)
        else:
            shutil.rmtree(home)
    print_summary(f"{checked:,} power losses in {len(options.scenarios)} scenarios; {failed} violations")
    return min(1, failed)


if __name__ == "__main__":
    sys.exit(main())
