"""Runs the campaigns of docs/trust.md, or all that a release requires, and writes the results into the manual."""

from __future__ import annotations

import argparse
import asyncio
import platform
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.campaigns.catalog import EVIDENCE, STEPS
from tests.tools.release_check.pages import TABLES, Table, write_table
from tests.tools.release_check.requirements import missing
from tests.tools.release_check.results import Attempt, Results
from tests.tools.release_check.runner import LOGS, run_steps
from tests.tools.release_check.step import ROOT, Stage, Step


def exit_if_anything_is_missing(steps: list[Step]) -> None:
    """Exit if one of the steps needs something that this machine or checkout lacks."""
    if lacking := missing(steps):
        lines = [f"  {thing}, for {', '.join(names)}" for thing, names in lacking.items()]
        advice = "Provide them, or select other steps with ONLY=. On Debian, run: .ci/install-programs --release"
        sys.exit("\n".join(["Nothing has run, because these are missing:", *lines, advice]))


def run(root: Path, steps: list[Step], tables: Sequence[Table]) -> None:
    """Run the steps, and record each result as it arrives."""

    def report(step: Step, attempt: Attempt) -> None:
        # The file is read again, because a pull or another run may have added results in the meantime.
        results = Results(root)
        results.add(step, attempt)
        for table in tables:
            write_table(root, table, results)
        print(f"{step.name} ({attempt.seconds} s): {results.describe(step)}", flush=True)

    print(f"Steps to run: {len(steps)}. Their logs are in {root / LOGS}.", flush=True)
    asyncio.run(run_steps(root, steps, report))


def print_status(root: Path, steps: list[Step]) -> int:
    """Print each step's result. Return 0 if all have passed on the present code, and otherwise 1."""
    results = Results(root)
    remaining = results.remaining(steps)
    seconds = 0
    print()
    for step in steps:
        latest = results.latest(step)
        if step not in remaining:
            seconds += sum(attempt.seconds for attempt in results.attempts(step))
            print(f"ok    {step.name:21} {results.describe(step)}")
        elif latest is not None and latest.passed:
            print(f"open  {step.name:21} passed on other code, at {latest.commit}")
        else:
            print(f"open  {step.name:21} {results.describe(step)}")
    passed = len(steps) - len(remaining)
    print(f"{passed} of {len(steps)} steps have passed on this code. Their times add up to {seconds / 60:.0f} min.")
    return 1 if remaining else 0


def check_release(root: Path, steps: list[Step], chosen: list[Step], tables: Sequence[Table]) -> int:
    """Run those of the chosen steps that have not passed on the present code. Return 0 only if all steps have.

    The stages run in order. The fix for a failed suite usually changes the code, which would make the results of all
    later stages stale, so the check stops after a stage that is still open.
    """
    exit_if_anything_is_missing(Results(root).remaining(chosen))
    for stage in Stage:
        results = Results(root)
        if still_open := results.remaining([step for step in steps if step.stage.value < stage.value]):
            print(f"No further step starts until these have passed: {', '.join(step.name for step in still_open)}.")
            break
        if due := results.remaining([step for step in chosen if step.stage is stage]):
            run(root, due, tables)
    return print_status(root, steps)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.tools.release_check",
        description=__doc__,
        epilog="steps:\n" + "\n".join(f"  {step.name}: {step.command}" for step in STEPS),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    names = [step.name for step in STEPS]
    parser.add_argument("--only", nargs="+", choices=names, default=[], metavar="NAME", help="run only these steps")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--release", action="store_true", help="run what has not passed on this code; fail until all has")
    mode.add_argument("--status", action="store_true", help="run nothing, and list the results of a release's steps")
    return parser


def main() -> int:
    """Run the command."""
    parser = _parser()
    options = parser.parse_args()
    named = [step for step in STEPS if step.name in options.only]
    if options.status:
        return print_status(ROOT, named or STEPS)
    if platform.system() != "Linux":
        parser.error("these steps need Linux")
    if options.release:
        return check_release(ROOT, STEPS, named or STEPS, TABLES)
    exit_if_anything_is_missing(named or EVIDENCE)
    run(ROOT, named or EVIDENCE, TABLES)
    return print_status(ROOT, named or EVIDENCE)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("Interrupted. The results of the finished steps are stored, and make release-check runs the others.")
