"""The stored schedules of tasks, which tools call ``TASK/NAME``. See :mod:`recipes.jobs.schedules.keys`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.ctl.inventory.backlogs.backlog import Backlog, Retained
from recipes.ctl.inventory.cron.cron_state import ALERT_SECONDS
from recipes.ctl.inventory.reading.names import names_below
from recipes.ctl.inventory.workers import list_workers
from recipes.jobs.cron.run_report import RunError
from recipes.jobs.cron.schedule import from_timestamp, time_text
from recipes.jobs.queue.keys import segment_end
from recipes.jobs.queue.store import Origin, QueueStore, Tries
from recipes.jobs.schedules.keys import NAMED, STORED_SCHEDULES, schedules_base
from recipes.jobs.schedules.record import ScheduleRecord
from recipes.jobs.schedules.store import ScheduleStore

SCHEDULES_PER_READ = 40
"""Schedules read per txn. Reading the outcome of each takes three of a txn's 128 operations."""


class ScheduleView(NamedTuple):
    """A stored schedule.

    Attributes:
        name: Its name within the task.
        record: Its record, or None if that is invalid.
        outcome: What became of its last call: ``queued``, ``running``, ``waiting`` for a retry, ``failed`` as a dead
            letter, or ``ended`` once it has left the queue. "" if there is none, or the user may not read the queue.
        error: That call's last error, if any.
    """

    name: str
    record: ScheduleRecord | None
    outcome: str = ""
    error: RunError | None = None


def last_call(record: ScheduleRecord | None) -> tuple[str, str]:
    """Return the time and the job id of a schedule's latest call, scheduled or manual. Both are "" before the first."""
    if record is None:
        return "", ""
    scheduled = "" if record.last_time is None else time_text(record.last_time)
    # The times are compared as text, and only the manual one has fractional seconds. Remove the "Z", so that a manual
    # call sorts after a scheduled call in the same second.
    if record.manual_time > scheduled.removesuffix("Z"):
        return record.manual_time, record.manual_job
    return scheduled, record.last_job


async def schedule_names(client: Client) -> list[str]:
    """Return ``TASK/NAME`` for each schedule that the user may read."""
    names = []
    for task in await if_permitted(names_below(client, STORED_SCHEDULES), []):
        prefix = schedules_base(task) + NAMED
        found = await client.range(prefix, prefix=True, keys_only=True)
        names += [f"{task}/{item.key.removeprefix(prefix)}" for item in found]
    return names


async def read_schedules(client: Client, task: str, names: Sequence[str]) -> list[ScheduleView]:
    """Return those of a task's schedules that exist."""
    store = ScheduleStore(client, task)
    views = []
    for start in range(0, len(names), SCHEDULES_PER_READ):
        some = names[start : start + SCHEDULES_PER_READ]
        found = await client.txn(then=[Get(store.record_key(name)) for name in some])
        records = {name: _decode(item.value) for index, name in enumerate(some) for item in found.range(index)}
        job_ids = [job_id for record in records.values() if (job_id := last_call(record)[1])]
        outcomes = await if_permitted(_outcomes(client, task, job_ids), {}) if job_ids else {}
        for name, record in records.items():
            views.append(ScheduleView(name, record, *outcomes.get(last_call(record)[1], ())))
    return views


async def tasks_without_worker(client: Client, tasks: set[str]) -> set[str]:
    """Return the tasks among these that no process runs. Empty if the user may not read the worker records."""
    workers = await if_permitted(list_workers(client), None) if tasks else None
    if workers is None:
        return set()
    return tasks - {handler.name for worker in workers for handler in worker.handlers if handler.kind == "task"}


async def schedules_backlog(client: Client, task: str) -> Backlog:
    """Count a task's schedules, and find the earliest next time, apart from those that are too old to alert."""
    store = ScheduleStore(client, task)
    since = store.due_prefix + time_text(from_timestamp(time.time() - ALERT_SECONDS))
    found = await client.txn(
        then=[
            Get(schedules_base(task) + NAMED, prefix=True, count_only=True),
            Get(since, range_end=segment_end(store.due_prefix), limit=1, keys_only=True),
        ]
    )
    count = found.range(0).count
    backlog = Backlog(not count, kept=Retained(count))
    first = found.range(1).first
    if count and first is not None and (entry := store.parse_due_key(first.key)) is not None:
        backlog.first_due = entry[0].timestamp()
        backlog.valid_until = backlog.first_due + ALERT_SECONDS + 1
    return backlog


def _decode(value: bytes) -> ScheduleRecord | None:
    with suppress(ValueError):
        return ScheduleRecord.decode(value)
    return None


async def _outcomes(client: Client, task: str, job_ids: Sequence[str]) -> dict[str, tuple[str, RunError | None]]:
    """Return the outcomes of scheduled calls. Each has headers, and so an attempt record while it is queued."""
    # This store is used only to build the queue's keys, so its retry settings do not matter.
    queue = QueueStore(client, task, max_tries=1, retry_delay=0, keep=None)
    reads = []
    for job_id in job_ids:
        origin = Origin.of(job_id)
        dead = queue.dead_key(0 if origin is None else origin.priority, job_id)
        reads += [
            Get(dead, count_only=True),
            Get(queue.claim_key(job_id), count_only=True),
            Get(queue.tries_key(job_id)),
        ]
    found = await client.txn(then=reads)
    outcomes = {}
    for index, job_id in enumerate(job_ids):
        dead_letter, claim, attempts = (found.range(3 * index + part) for part in range(3))
        tries = Tries.decode(attempts.first)
        if dead_letter.count:
            outcome = "failed"
        elif claim.count:
            outcome = "running"
        elif attempts.count:
            outcome = "waiting" if tries.count else "queued"
        else:
            outcome = "ended"
        outcomes[job_id] = outcome, RunError(tries.error, tries.traceback) if tries.error else None
    return outcomes
