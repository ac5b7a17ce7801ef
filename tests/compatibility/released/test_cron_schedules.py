"""Processes on earlier releases and on this one keep a timetable together, also after one had a wrong clock."""

from __future__ import annotations

import os
import subprocess
import sys
from datetime import datetime
from pathlib import Path

import pytest

from recipes.sync import Client
from tests.compatibility.released.checkout import LATEST, ROOT, V0_1, checkout
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PROGRAM = """
import asyncio, sys, time

endpoint, ahead, count = sys.argv[1], float(sys.argv[2]), int(sys.argv[3])
real = time.time
time.time = lambda: real() + ahead  # the clock of this process's machine

from recipes import Client, Cron

async def main():
    async with Client(endpoint, timeout=30) as kv:
        cron = Cron(kv, "report", 1)
        for _ in range(count):
            print((await cron.next(timeout=30)).time.isoformat(), flush=True)

asyncio.run(main())
"""
YEAR_SECONDS = 365 * 86_400


def times(packages: Path, node: NodeProcess, *, ahead: float = 0, count: int = 2) -> list[datetime]:
    """Return the times that fall to a process that runs the packages of a directory."""
    command = [sys.executable, "-P", "-c", PROGRAM, node.endpoint, str(ahead), str(count)]
    environment = {**os.environ, "PYTHONPATH": str(packages)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    return [datetime.fromisoformat(line) for line in done.stdout.split()]


def test_job_fires_again_after_the_first_release_has_stored_a_time_from_a_wrong_clock() -> None:
    with NodeProcess() as node:
        right = times(checkout(V0_1), node)
        wrong = times(checkout(V0_1), node, ahead=YEAR_SECONDS)
        assert (wrong[0] - right[-1]).days >= 364, "it stops the job for a year"
        found = [*right, *times(ROOT, node), *times(checkout(LATEST), node), *times(ROOT, node)]
    assert found == sorted(set(found)), "each time falls to one process"
    assert (found[-1] - found[0]).total_seconds() < 100


def test_old_release_cron_job_keeps_firing_after_the_current_release_records_missed_runs() -> None:
    with NodeProcess() as node, Client(node.endpoint, timeout=30) as kv:
        kv.put("fires.last/report", "2020-01-01T00:00:00Z")
        found = [*times(ROOT, node, count=1), *times(checkout(LATEST), node)]
        records = [item.text for item in kv.range("fires/report/", prefix=True)]
    assert found == sorted(set(found))
    # The second process records further missed runs if its start takes longer than the job's interval.
    is_missed = [record.endswith("missed") for record in records]
    assert (is_missed[:11], is_missed.count(False)) == ([True] * 10 + [False], 3)
