"""Injects network faults between a cluster and its applications, and prints how long each recipe was disturbed.

Exits with 1 if a guarantee breaks, or if a fault of one member disturbs a recipe for longer than its limit.
"""

from __future__ import annotations

import argparse
import logging
import os
import shutil
import sys
import tempfile
from contextlib import ExitStack, redirect_stdout
from pathlib import Path

from tests.campaigns.network.campaign import Campaign, Outcome
from tests.campaigns.network.faults import FAULTS, Fault
from tests.campaigns.network.report import HEADER, missed_limits, row, write_table
from tests.campaigns.network.topology import ISOLATE, missing_requirement
from tests.campaigns.summary import print_summary


def parse_arguments() -> argparse.Namespace:
    names = [fault.name for fault in FAULTS]
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.network", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="FAULT", help="of: %(choices)s")
    parser.add_argument("--seconds", type=float, default=15, help="the least duration of each fault")
    parser.add_argument("--seed", type=int, default=0, help="chooses the follower, and when a fault begins")
    parser.add_argument("--no-limits", action="store_true", help="check only the guarantees, as on a busy machine")
    parser.add_argument("--page", type=Path, help="write the table into this page")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def run_trials(arguments: argparse.Namespace, directory: Path) -> dict[Fault, Outcome]:
    outcomes = {}
    table = sys.stdout
    print(HEADER, flush=True)
    # Redirect stdout to a file, because the members print their logs when they stop.
    with (directory / "members.log").open("w") as log, redirect_stdout(log), ExitStack() as stack:
        campaign = Campaign(stack, directory, arguments.seed)
        for fault in FAULTS:
            if fault.name in arguments.only:
                outcomes[fault] = campaign.trial(fault, arguments.seconds)
                print(row(fault, outcomes[fault]), file=table, flush=True)
    return outcomes


def main() -> None:
    arguments = parse_arguments()
    if not arguments.isolated:
        if reason := missing_requirement():
            sys.exit(f"The network campaign cannot run: {reason}.")
        os.execvp(ISOLATE[0], [*ISOLATE, sys.executable, *sys.orig_argv[1:], "--isolated"])
    logging.disable(logging.WARNING)
    directory = Path(tempfile.mkdtemp(prefix="network-"))
    print(f"The logs are in {directory}, and are kept after a failure.\n")
    outcomes = run_trials(arguments, directory)
    if arguments.page is not None:
        write_table(arguments.page, [row(fault, outcome) for fault, outcome in outcomes.items()])
    violations = [f"{fault.name}: {text}" for fault, outcome in outcomes.items() for text in outcome.violations]
    missed = [f"{fault.name}: {text}" for fault, outcome in outcomes.items() for text in missed_limits(fault, outcome)]
    print("", *violations, *missed, sep="\n")
    print_summary(f"{len(outcomes)} faults; {len(violations)} violations, and {len(missed)} missed limits")
    if violations or (missed and not arguments.no_limits):
        sys.exit(1)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
