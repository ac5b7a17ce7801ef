"""Jobs with a timetable, and what became of their last runs.

Keys are those of :mod:`recipes.cron` and :mod:`recipes.cron.begun_runs`.
"""

from __future__ import annotations

from dataclasses import dataclass

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import RangeResult
from recipes.cron.begun_runs import GIVEN_UP, parse_open_run
from recipes.cron.report import RunReport


@dataclass(frozen=True, slots=True)
class Timetable:
    """A job with a timetable.

    Attributes:
        job: Its name.
        last: The latest time that was taken.
        running: How many runs are under way, as far as that is known.
        waiting: How many failed or lost their process, and wait to be begun again.
    """

    job: str
    last: str
    running: int
    waiting: int


@dataclass(frozen=True, slots=True)
class CronRun:
    """One run of a job.

    Attributes:
        time: When it was due, in UTC.
        process: Who took it.
        state: ``running``, ``waiting``, ``ended``, ``failed``, ``skipped``, ``given up``,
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
            Get("fires.last/", prefix=True),
            Get("fires.open/", prefix=True, keys_only=True),
            Get("fires.claims/", prefix=True, keys_only=True),
        ]
    )
    begun, claimed = _runs_by_job(seen.range(1)), _runs_by_job(seen.range(2))
    found = []
    for item in seen.range(0):
        job = item.key.partition("/")[2]
        running = claimed.get(job, set())
        found.append(Timetable(job, item.text, len(running), len(begun.get(job, set()) - running)))
    return found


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
            Get(f"fires/{job}/", prefix=True, descending=True),
            Get(f"fires.open/{job}/", prefix=True),
            Get(f"fires.claims/{job}/", prefix=True),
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
