"""Runs the campaigns of docs/trust.md and writes its table. Exits with 1 unless every row of the table has passed."""

from __future__ import annotations

import argparse
import asyncio
import os
import platform
import subprocess
import sys
import time
from pathlib import Path

from kvserver import __version__
from tests.campaigns.trust.catalog import CAMPAIGNS, Campaign
from tests.campaigns.trust.runner import ROOT, Result, run_lanes
from tests.campaigns.trust.table import Run, load, render, save, write_table

PAGE = ROOT / "docs/trust.md"
RESULTS = ROOT / "tests/campaigns/trust/results.json"
NETWORK_RESULTS = ROOT / "tests/campaigns/network/RESULTS.md"
LOGS = ROOT / "build/trust"


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def new_run() -> Run:
    """Describe the code under test and the machine."""
    commit = _git("rev-parse", "--short=8", "HEAD")
    without_results = [f":!{path.relative_to(ROOT)}" for path in (PAGE, RESULTS, NETWORK_RESULTS)]
    if _git("status", "--porcelain", "--", ".", *without_results):
        commit += " with uncommitted changes"
    machine = f"{os.cpu_count()} {platform.system()} cores with Python {platform.python_version()}"
    return Run(__version__, commit, time.strftime("%Y-%m-%d", time.gmtime()), machine)


def update(campaigns: list[Campaign], only: list[str], run: Run, *, page: Path, results: Path, logs: Path) -> list[str]:
    """Run the named campaigns and keep the others' results. Return the names of all that have not passed."""
    runs = [*load(results, [campaign for campaign in campaigns if campaign.name not in only]), run]
    began = time.monotonic()

    def publish() -> None:
        save(results, runs)
        write_table(page, render(campaigns, runs))

    def report(campaign: Campaign, result: Result) -> None:
        run.results[campaign.command] = result
        run.seconds = round(time.monotonic() - began)
        publish()
        print(f"{campaign.name} ({result.seconds} s): {result.text}", flush=True)

    publish()  # an interrupted run must not leave older figures in its rows
    asyncio.run(run_lanes([campaign for campaign in campaigns if campaign.name in only], logs, report))
    passed = {command for each in runs for command, result in each.results.items() if result.passed}
    return [campaign.name for campaign in campaigns if campaign.command not in passed]


def main() -> None:
    """Run the command."""
    names = [campaign.name for campaign in CAMPAIGNS]
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.trust",
        description=__doc__,
        epilog="campaigns:\n" + "\n".join(f"  {campaign.name}: {campaign.command}" for campaign in CAMPAIGNS),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--only", nargs="+", choices=names, default=names, metavar="NAME", help="repeat only some of: %(choices)s"
    )
    only = parser.parse_args().only
    if platform.system() != "Linux":
        parser.error("these campaigns need Linux")
    print(f"The logs are in {LOGS}.", flush=True)
    try:
        remaining = update(CAMPAIGNS, only, new_run(), page=PAGE, results=RESULTS, logs=LOGS)
    except KeyboardInterrupt:
        sys.exit("Interrupted. The table shows the unfinished campaigns as not run.")
    if remaining:
        sys.exit(f"Some campaigns have not passed. To run them: make campaign NAME=trust ONLY='{' '.join(remaining)}'")


if __name__ == "__main__":
    main()
