"""Jobs with a timetable, and what became of their last runs.

Keys are those of :mod:`recipes.jobs.cron.cron` and :mod:`recipes.jobs.cron.active_runs`.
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
"""The list of jobs counts the missed runs among so many of each job's last times."""

_JOBS_PER_READ = 20


@dataclass(frozen=True, slots=True)
class Timetable:
    """A job with a timetable.

    Attributes:
        job: Its name.
        last: The latest time that was taken.
        running: How many runs are under way, as far as that is known.
        waiting: How many failed or lost their process, and wait to be begun again.
        missed: How many of its last :data:`RECENT_TIMES` times no process started.
    """

    job: str
    last: str
    running: int
    waiting: int
    missed: int = 0


@dataclass(frozen=True, slots=True)
class CronRun:
    """One run of a job.

    Attributes:
        time: When it was due, in UTC.
        process: Who took it.
        state: ``running``, ``waiting``, ``ended``, ``failed``, ``skipped``, ``missed``, ``given up``,
            or "" where nobody keeps track.
        seconds: How long it took, None when that is not known.
        tries: How often it was begun, None when nobody counts.
        report: How its program ended, None while it runs or if it has none.
    """

    time: str
    process: str
    state: str
    seconds: float | None
    tries: int | None
    report: RunReport | None = None


async def timetables(client: Client) -> list[Timetable]:
    """Return all jobs."""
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
        found.append(Timetable(job, last, len(running), len(begun.get(job, set()) - running), missed[job]))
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
    """Return the last runs of a job, the newest first."""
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
    """Return a number, None for what somebody else wrote there."""
    try:
        return float(text)
    except ValueError:
        return None
