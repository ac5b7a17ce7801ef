"""``python -m tests.campaigns.restore``: restores lose no order, and leave nothing stuck. Exits with 1 otherwise."""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from tests.campaigns.restore.campaign import Campaign
from tests.campaigns.summary import print_summary

VIOLATIONS_SHOWN = 10


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.restore", description=__doc__)
    parser.add_argument("--restores", type=int, default=20, help="how often to restore the cluster (default: 20)")
    parser.add_argument("--seed", type=int, default=int(time.time()) % 100_000, help="of the backups (default: random)")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="restore-"))
    print(f"seed {options.seed}; logs in {directory} stay after a failure", flush=True)
    outcome = Campaign(directory, options.seed).run(options.restores)
    for violation in outcome.violations[:VIOLATIONS_SHOWN]:
        print(violation)
    print_summary(
        f"{options.restores} restores and {outcome.orders:,} orders, with {outcome.resent:,} events and jobs sent "
        f"again; {len(outcome.violations)} violations"
    )
    if outcome.violations:
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    # Turn SIGTERM into a normal exit, so that the cleanup code stops the child processes.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    sys.exit(main())
