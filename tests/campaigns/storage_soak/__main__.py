"""``python -m tests.campaigns.storage_soak``: a cluster with a small budget and no operator; exits with 1 after a
violation.

Locks, registrations, a queue and a topic write many times the budget while members restart and a producer runs away.
"""

from __future__ import annotations

import argparse
import io
import shutil
import sys
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path

from tests.campaigns.storage_soak.campaign import Soak
from tests.campaigns.storage_soak.record import MIB
from tests.campaigns.summary import print_summary


def main() -> int:
    """Run."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.storage_soak", description=__doc__)
    parser.add_argument("--budget-mib", type=int, default=16, help="the members' quota (default: 16)")
    parser.add_argument("--times", type=int, default=50, help="how many budgets are written (default: 50)")
    parser.add_argument("--seed", type=int, default=1, help="of the values (default: 1)")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="storage-soak-"))
    print(f"data and logs in {directory} stay after a failure", flush=True)
    began = time.monotonic()
    # Capture stdout, because the members print the ends of their logs when they are closed.
    with redirect_stdout(io.StringIO()) as logs:
        record = Soak(directory, options.budget_mib * MIB, options.times, options.seed).run()
    violations = record.violations()
    print(record, *dict.fromkeys(violations), sep="\n")
    print(f"{'FAILED' if violations else 'clean'}: {len(violations)} violations in {time.monotonic() - began:.0f} s")
    print_summary(
        f"{record.written / MIB:.0f} MiB written on a quota of {options.budget_mib} MiB, in at most "
        f"{record.peak('RSS') / MIB:.0f} MiB of memory and {record.peak('disk') / MIB:.0f} MiB of disk per member; "
        f"{len(violations)} violations"
    )
    if violations:
        (directory / "log-ends.txt").write_text(logs.getvalue())
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
