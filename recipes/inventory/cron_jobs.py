"""Cron jobs and the outcomes of their recent runs.

See :mod:`recipes.jobs.cron.keys` for the key layout.
"""

from __future__ import annotations

from dataclasses import dataclass

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import RangeResult
from recipes.jobs.cron.active_runs import GIVEN_UP, parse_open_run
from recipes.jobs.cron.keys import LAST_RUN, OPEN_RUNS, RUN_CLAIMS, RUNS
from recipes.jobs.cron.missed_runs import is_missed
from recipes.jobs.cron.run_report import RunReport

RECENT_TIMES = 20
"""The job list counts missed runs among this many recent scheduled times."""

_JOBS_PER_READ = 20


@dataclass(frozen=True, slots=True)
class CronJob:
    """The state of a cron job.

    Attributes:
        job: The job's name.
        last: The latest scheduled time that was claimed.
        running: The number of runs known to be in progress.
        waiting: The number of runs that failed or lost their process and await a retry.
        missed: How many of the last :data:`RECENT_TIMES` runs no process started.
    """

    job: str
    last: str
    running: int
    waiting: int
    missed: int = 0


@dataclass(frozen=True, slots=True)
class CronRun:
    """One run of a cron job.

    Attributes:
        time: The scheduled time, in UTC.
        process: The process that claimed it.
        state: ``running``, ``waiting``, ``ended``, ``failed``, ``skipped``, ``missed``, ``given up``, or "" if the run
            is not tracked.
        seconds: The duration, or None if unknown.
        tries: The number of attempts, or None if they are not counted.
        report: The program's exit report, or None if it is still running or the run has no program.
    """

    time: str
    process: str
    state: str
    seconds: float | None
    tries: int | None
    report: RunReport | None = None


async def read_cron_jobs(client: Client) -> list[CronJob]:
    """Return all cron jobs."""
    seen = await client.txn(
        then=[
            Get(LAST_RUN, prefix=True),
            Get(OPEN_RUNS, prefix=True, keys_only=True),
            Get(RUN_CLAIMS, prefix=True, keys_only=True),
        ]
    )
    begun, claimed = _runs_by_job(seen.range(1)), _runs_by_job(seen.range(2))
    latest = {item.key.partition("/")[2]: item.text for item in seen.range(0)}
    missed = await _missed_by_job(client, list(latest))
    found = []
    for job, last in latest.items():
        running = claimed.get(job, set())
        found.append(CronJob(job, last, len(running), len(begun.get(job, set()) - running), missed[job]))
    return found


async def _missed_by_job(client: Client, jobs: list[str]) -> dict[str, int]:
    missed: dict[str, int] = {}
    for start in range(0, len(jobs), _JOBS_PER_READ):
        some = jobs[start : start + _JOBS_PER_READ]
        seen = await client.txn(
            then=[Get(f"{RUNS}{job}/", prefix=True, descending=True, limit=RECENT_TIMES) for job in some]
        )
        missed |= {job: sum(map(is_missed, seen.range(place))) for place, job in enumerate(some)}
    return missed


def _runs_by_job(found: RangeResult) -> dict[str, set[str]]:
    runs: dict[str, set[str]] = {}
    for item in found:
        _, job, time = item.key.split("/")
        runs.setdefault(job, set()).add(time)
    return runs


async def runs(client: Client, job: str) -> list[CronRun]:
    """Return the recent runs of a job, newest first."""
    seen = await client.txn(
        then=[
            Get(f"{RUNS}{job}/", prefix=True, descending=True),
            Get(f"{OPEN_RUNS}{job}/", prefix=True),
            Get(f"{RUN_CLAIMS}{job}/", prefix=True),
        ]
    )
    begun = {_time(item.key): parse_open_run(item) for item in seen.range(1)}
    claimed = {_time(item.key) for item in seen.range(2)}
    found = []
    for item in seen.range(0):
        time = _time(item.key)
        process, _, rest = item.text.partition(" ")
        _, state, seconds, report = f"{rest}   ".split(" ", 3)
        tries: int | None = None
        if time in begun:
            process, tries = begun[time]
            state = "waiting"
        if time in claimed:
            state, report = "running", ""
        state = state.replace(GIVEN_UP, "given up")
        found.append(CronRun(time, process.partition(" ")[0], state, _number(seconds), tries, RunReport.decode(report)))
    return found


def _time(key: str) -> str:
    return key.rpartition("/")[2]


def _number(text: str) -> float | None:
    """Parse a number, or return None for a value that another client wrote."""
    try:
        return float(text)
    except ValueError:
        return None
