"""Cron jobs and stored schedules, and the outcomes of their recent runs. A stored schedule is named ``TASK/NAME``.

See :mod:`recipes.jobs.cron.keys` for the key layout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import groupby

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.server_clock import clock_of
from recipes.client.txn import Get
from recipes.client.types import TxnResult
from recipes.ctl.inventory.cron.cron_state import ACTIVE, INVALID, NO_WORKER, OVERDUE, REMOVED, JobState, job_state
from recipes.ctl.inventory.cron.stored_schedules import (
    ScheduleView,
    last_call,
    read_schedules,
    schedule_names,
    tasks_without_worker,
)
from recipes.ctl.inventory.reading.access import scan_permitted
from recipes.ctl.inventory.reading.names import names_below
from recipes.ctl.inventory.roster import Roster
from recipes.ctl.inventory.workers import read_roster
from recipes.jobs.cron.active_runs import GIVEN_UP, SKIPPED, parse_open_run
from recipes.jobs.cron.keys import CRON_WORKERS, LAST_RUN, OPEN_RUNS, RUN_CLAIMS, RUNS, SCHEDULES, declarations_prefix
from recipes.jobs.cron.missed_runs import MISSED
from recipes.jobs.cron.run_report import RunError, RunReport
from recipes.jobs.cron.schedule import is_manual, time_text
from recipes.jobs.schedules.record import LATE_SECONDS_MAX

RECENT_TIMES = 20
"""The job list counts missed runs among this many recent runs."""

JOBS_CONCURRENT_MAX = 20


@dataclass(frozen=True, slots=True)
class CronJob:
    """The state of a cron job or a stored schedule. Times are in UTC.

    Attributes:
        job: The job's name.
        last: The time of the latest run that a process claimed, or None before the first.
        running: The number of runs known to be in progress.
        waiting: The number of runs that failed or lost their process and await a retry.
        missed: How many of the last :data:`RECENT_TIMES` runs no process started.
        state: One of the states in :mod:`recipes.ctl.inventory.cron.cron_state`.
        schedule: A cron expression or an interval in seconds, if it is known.
        zone: The expression's time zone.
        next: The next scheduled time, or None if it is unknown or nothing would run.
        outcome: The :attr:`CronRun.state` of the latest run that was not skipped, or "". It is ``missed`` once
            a job without a worker is overdue.
        pool: The pool that has no worker for it, if that is known.
        outcome_time: The time of the run that ``outcome`` describes, which listings show beside it.
    """

    job: str
    last: str | None
    running: int
    waiting: int
    missed: int = 0
    state: str = ACTIVE
    schedule: str | int | None = None
    zone: str | None = None
    next: str | None = None
    outcome: str = ""
    pool: str = ""
    outcome_time: str | None = None

    @property
    def task(self) -> str | None:
        """The task of a stored schedule, or None for a cron job."""
        task, slash, _ = self.job.partition("/")
        return task if slash else None

    @property
    def schedule_text(self) -> str | None:
        """The schedule as listings show it."""
        return f"every {self.schedule} s" if isinstance(self.schedule, int) else self.schedule


@dataclass(frozen=True, slots=True)
class CronRun:
    """One run of a cron job, or the last call of a stored schedule.

    Attributes:
        time: The scheduled time, in UTC; for a manual run, the time of the request.
        process: The process that claimed it.
        state: ``running``, ``waiting``, ``ended``, ``failed``, ``skipped``, ``missed``, ``given up``, ``queued`` for a
            call, or "" if the run is not tracked.
        seconds: The duration, or None if unknown.
        tries: The number of attempts, or None if they are not counted.
        report: The program's exit report, or None if it is still running or the run has no program.
        error: The exception of the last failed attempt, if one was stored.
        job_id: The job id of a stored schedule's call, or "".
    """

    time: str
    process: str
    state: str
    seconds: float | None
    tries: int | None
    report: RunReport | None = None
    error: RunError | None = None
    job_id: str = ""

    @property
    def is_manual(self) -> bool:
        """Whether an operator triggered it."""
        return is_manual(self.time)


async def cron_names(client: Client) -> list[str]:
    """Return the names of the cron jobs, then those of the stored schedules.

    Raises:
        ClientError: The user may read neither.
    """
    stored = await schedule_names(client)
    latest = scan_permitted(client, LAST_RUN)
    jobs = {item.key.removeprefix(LAST_RUN) for item in await (if_permitted(latest, []) if stored else latest)}
    for root in (SCHEDULES, CRON_WORKERS):
        jobs.update(await if_permitted(names_below(client, root), []))
    return [*sorted(job for job in jobs if job and "/" not in job), *stored]


async def read_cron_jobs(client: Client, names: Sequence[str] | None = None) -> list[CronJob]:
    """Return the cron jobs and stored schedules with these names, or all. Deleted schedules are omitted."""
    if names is None:
        names = await cron_names(client)
    jobs = [name for name in names if "/" not in name]
    stored = [name.split("/", 1) for name in names if "/" in name]
    found: list[CronJob] = []
    for start in range(0, len(jobs), JOBS_CONCURRENT_MAX):
        found += await asyncio.gather(*(_read_job(client, job) for job in jobs[start : start + JOBS_CONCURRENT_MAX]))
    unserved = await tasks_without_worker(client, {task for task, _ in stored})
    now = clock_of(client).estimate()
    for task, group in groupby(stored, key=lambda parts: parts[0]):
        views = await read_schedules(client, task, [name for _, name in group])
        found += [_of_schedule(task, view, now, has_worker=task not in unserved) for view in views]
    if all(job.state != NO_WORKER for job in found):
        return found
    roster = await if_permitted(read_roster(client), Roster())
    return [_explained(job, roster) if job.state == NO_WORKER else job for job in found]


def _explained(job: CronJob, roster: Roster) -> CronJob:
    absence = roster.absence("task" if job.task else "cron", job.task or job.job)
    return replace(job, state=REMOVED) if absence.is_removed else replace(job, pool=absence.pool)


async def read_job_state(client: Client, job: str, last_time: float | None = None) -> JobState:
    """Return what is known about a job's workers; see :func:`~recipes.ctl.inventory.cron.cron_state.job_state`."""
    prefix = declarations_prefix(job)
    declared = await if_permitted(client.range(prefix, prefix=True), None) or ()
    declarations = {item.key.removeprefix(prefix): item.value.decode(errors="replace") for item in declared}
    lists = await if_permitted(names_below(client, f"{CRON_WORKERS}{job}/"), [])
    return job_state(declarations, lists, last_time, clock_of(client).estimate())


async def _read_job(client: Client, job: str) -> CronJob:
    seen = await _read_runs(client, job, RECENT_TIMES)
    recent = _runs_in(seen)
    begun, claimed = ({_time(item.key) for item in seen.range(index)} for index in (1, 2))
    state = await read_job_state(client, job, _last_scheduled(recent))
    declaration = state.declaration
    last = next((run.time for run in recent if run.state != MISSED), None) or _last_claimed(seen)
    outcome, outcome_time = _last_outcome(recent, state) or ("", last)
    return CronJob(
        job=job,
        last=last,
        running=len(claimed),
        waiting=len(begun - claimed),
        missed=sum(run.state == MISSED for run in recent),
        state=state.state,
        schedule=None if declaration is None else declaration.schedule,
        zone=None if declaration is None else declaration.zone,
        next=None if state.next_time is None else time_text(state.next_time),
        outcome=outcome,
        outcome_time=outcome_time,
    )


def _last_outcome(recent: Sequence[CronRun], state: JobState) -> tuple[str, str] | None:
    """Return the state and the time of the run that a listing shows, or None if no run is recorded."""
    # Only a worker records a missed run. An overdue job has no worker, so show it as missed although no record says so.
    if state.overdue_since is not None:
        return MISSED, time_text(datetime.fromtimestamp(state.overdue_since, UTC))
    # A skipped run is newer than the run that it overlapped, and must not hide that run's failure.
    shown = [run for run in recent if run.state != SKIPPED] or recent
    return (shown[0].state, shown[0].time) if shown else None


def _last_claimed(seen: TxnResult) -> str | None:
    last = seen.range(3).first
    return None if last is None else last.text


def _last_scheduled(recent: Sequence[CronRun]) -> float | None:
    for run in recent:
        # Skip a key that is not a valid date, because another program must have written it.
        with suppress(ValueError):
            if not run.is_manual:
                return datetime.fromisoformat(run.time).timestamp()
    return None


def _of_schedule(task: str, view: ScheduleView, now: float, *, has_worker: bool) -> CronJob:
    name = f"{task}/{view.name}"
    record = view.record
    if record is None:
        return CronJob(name, None, 0, 0, state=INVALID)
    state = OVERDUE if record.next_time.timestamp() + LATE_SECONDS_MAX < now else ACTIVE
    return CronJob(
        job=name,
        last=last_call(record)[0] or None,
        running=int(view.outcome == "running"),
        waiting=int(view.outcome == "waiting"),
        state=state if has_worker else NO_WORKER,
        schedule=record.definition.schedule,
        zone=record.definition.zone,
        next=time_text(record.next_time),
        outcome=view.outcome,
        outcome_time=last_call(record)[0] or None,
    )


async def runs(client: Client, job: str) -> list[CronRun]:
    """Return the recent runs of a job, newest first, or the last call of a stored schedule."""
    task, slash, name = job.partition("/")
    if not slash:
        return _runs_in(await _read_runs(client, job))
    calls = []
    for _, record, outcome, error in await read_schedules(client, task, [name]):
        time, job_id = last_call(record)
        if time:
            calls.append(CronRun(time, "", outcome, None, None, None, error, job_id))
    return calls


async def _read_runs(client: Client, job: str, limit: int = 0) -> TxnResult:
    return await client.txn(
        then=[
            Get(f"{RUNS}{job}/", prefix=True, descending=True, limit=limit),
            Get(f"{OPEN_RUNS}{job}/", prefix=True),
            Get(f"{RUN_CLAIMS}{job}/", prefix=True),
            Get(f"{LAST_RUN}{job}"),
        ]
    )


def _runs_in(seen: TxnResult) -> list[CronRun]:
    begun = {}
    for item in seen.range(1):
        # Skip an invalid record, so that the other jobs are still listed. The job's workers report it.
        with suppress(ValueError):
            begun[_time(item.key)] = parse_open_run(item)
    claimed = {_time(item.key) for item in seen.range(2)}
    found = []
    for item in seen.range(0):
        time = _time(item.key)
        process, _, rest = item.value.decode(errors="replace").partition(" ")
        _, state, seconds, details = f"{rest}   ".split(" ", 3)
        tries: int | None = None
        if time in begun:
            process, tries = begun[time]
            state = "waiting"
        if time in claimed:
            state = "running"
            details = ""
        state = state.replace(GIVEN_UP, "given up")
        report = RunReport.decode(details)
        found.append(
            CronRun(time, process.partition(" ")[0], state, _number(seconds), tries, report, RunError.decode(details))
        )
    # Remove the "Z" before sorting. A manual run's time has a fraction, so it would otherwise sort before a scheduled
    # run in the same second.
    return sorted(found, key=lambda run: run.time.removesuffix("Z"), reverse=True)


def _time(key: str) -> str:
    return key.rpartition("/")[2]


def _number(text: str) -> float | None:
    """Parse a number, or return None for a value that another client wrote."""
    try:
        return float(text)
    except ValueError:
        return None
