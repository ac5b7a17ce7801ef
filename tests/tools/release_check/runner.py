"""Runs steps in their lanes, each with a log and a timeout."""

from __future__ import annotations

import asyncio
import os
import platform
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path

from kvserver import __version__
from tests.tools.release_check.fingerprint import fingerprint_of_step, git
from tests.tools.release_check.results import Attempt
from tests.tools.release_check.step import Lane, Step, split_command
from tests.tools.release_check.verdict import judge

LOGS = "build/trust"

_SELECTING_VARIABLES = (
    "MAKE",
    "MFLAGS",
    "ONLY",
    "PYTEST_",
    "TESTS_",
    "RECIPES_THROUGH_GRPC_PROXY",
    "RECIPES_AS_USER",
    "RECIPES_NARROW_ROLES",
    "DIFFERENTIAL_OURS",
    "REWRITE_SCRIPTS",
    "RAFT_SEEDS",
    "SIM_SEEDS",
    "QUEUE_WORKERS_",
    "PYTHONOPTIMIZE",
)
"""Variables with these prefixes could make a step test less. For example, make exports the ``ONLY`` of its command."""


def _environment() -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not name.startswith(_SELECTING_VARIABLES)}
    # Turn off colours, because their escape codes would keep the verdict from finding pytest's skips in the output.
    return kept | {"PYTHONUNBUFFERED": "1", "PY_COLORS": "0"}


async def _execute(root: Path, step: Step, log: Path) -> int:
    supervisor = [sys.executable, "-m", "tests.tools.release_check.supervisor"]
    priority = ["nice", "-n", "19"] if step.lane is Lane.SIMULATED else []
    with log.open("ab") as output:
        # The supervisor gets its own process group, so that Ctrl-C does not interrupt its cleanup.
        process = await asyncio.create_subprocess_exec(
            *supervisor,
            *priority,
            *split_command(step.command),
            cwd=root,
            env=_environment(),
            stdin=asyncio.subprocess.PIPE,
            stdout=output,
            stderr=output,
            process_group=0,
        )
    assert process.stdin is not None
    try:
        return await asyncio.wait_for(process.wait(), step.timeout_seconds)
    finally:
        process.stdin.close()
        await process.wait()


def _new_log(directory: Path) -> Path:
    """Empty the whole directory, because the robustness campaign would resume from the results in it."""
    if directory.exists():
        shutil.rmtree(directory)
    directory.mkdir(parents=True)
    return directory / "output.log"


async def _run_step(root: Path, step: Step) -> Attempt:
    log = _new_log(root / LOGS / step.name)
    # Take the fingerprint of the code first, so that an edit during the step makes the result stale.
    tested = fingerprint_of_step(root, step)
    commit = git(root, "rev-parse", "--short=8", "HEAD")
    began = time.monotonic()
    try:
        status = await _execute(root, step, log)
    except TimeoutError:
        passed, text = False, "timed out"
    else:
        passed, text = judge(step, status, log.read_text(errors="replace"))
    if not passed:
        # Keep a copy of the failed log, because the next attempt empties the step's directory.
        shutil.copy(log, root / LOGS / f"{step.name}.failed.log")
    return Attempt(
        command=step.command,
        fingerprint=tested,
        version=__version__,
        commit=commit,
        date=time.strftime("%Y-%m-%d", time.gmtime()),
        machine=f"{os.cpu_count()} {platform.system()} cores with Python {platform.python_version()}",
        passed=passed,
        text=text,
        seconds=round(time.monotonic() - began),
    )


async def run_steps(root: Path, steps: list[Step], report: Callable[[Step, Attempt], None]) -> None:
    """Run the steps, also after one has failed, and report each attempt when it ends."""

    async def run_lane(lane: Lane) -> None:
        for step in steps:
            if step.lane is lane:
                report(step, await _run_step(root, step))

    await run_lane(Lane.ALONE)
    async with asyncio.TaskGroup() as group:
        for lane in Lane:
            if lane is not Lane.ALONE:
                group.create_task(run_lane(lane))
