"""Runs campaigns in their lanes, each with a log and a timeout."""

from __future__ import annotations

import asyncio
import shlex
import shutil
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.campaigns.summary import find_summary
from tests.campaigns.trust.catalog import Campaign, Lane

ROOT = Path(__file__).resolve().parents[3]


@dataclass(frozen=True)
class Result:
    """A campaign's summary if it passed, and otherwise the reason."""

    passed: bool
    text: str
    seconds: int


async def _execute(campaign: Campaign, log: Path) -> int:
    _python, *arguments = shlex.split(campaign.command)
    supervisor = [sys.executable, "-m", "tests.campaigns.trust.supervisor"]
    priority = ["nice", "-n", "19"] if campaign.lane is Lane.SIMULATED else []
    command = [*supervisor, *priority, sys.executable, "-u", *arguments]
    with log.open("ab") as output:
        # Its own process group keeps Ctrl-C from interrupting the supervisor's cleanup.
        process = await asyncio.create_subprocess_exec(
            *command, cwd=ROOT, stdin=asyncio.subprocess.PIPE, stdout=output, stderr=output, process_group=0
        )
    assert process.stdin is not None
    try:
        return await asyncio.wait_for(process.wait(), campaign.timeout_seconds)
    finally:
        process.stdin.close()
        await process.wait()


def _new_log(directory: Path) -> Path:
    """Empty the whole directory, because the robustness campaign would resume from the results in it."""
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(parents=True)
    return directory / "output.log"


async def run_campaign(campaign: Campaign, logs: Path) -> Result:
    """Run one campaign. It passes if it prints a summary and exits with 0."""
    log = _new_log(logs / campaign.name)
    began = time.monotonic()
    try:
        status = await _execute(campaign, log)
    except TimeoutError:
        return Result(False, "timed out", round(campaign.timeout_seconds))
    seconds = round(time.monotonic() - began)
    if status != 0:
        return Result(False, f"failed with exit status {status}", seconds)
    summary = find_summary(log.read_text(errors="replace"))
    return Result(bool(summary), summary or "skipped: it reported no result", seconds)


async def run_lanes(campaigns: list[Campaign], logs: Path, report: Callable[[Campaign, Result], None]) -> None:
    """Run the campaigns, and report each result as it arrives."""

    async def run_lane(lane: Lane) -> None:
        for campaign in campaigns:
            if campaign.lane is lane:
                report(campaign, await run_campaign(campaign, logs))

    async with asyncio.TaskGroup() as group:
        for lane in Lane:
            group.create_task(run_lane(lane))
