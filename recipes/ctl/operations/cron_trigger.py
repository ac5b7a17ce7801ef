"""Runs a cron job or a stored schedule now, for ``kvctl cron trigger`` and the console."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.client.txn import ModRevision, Put
from recipes.ctl.inventory.cron.cron_jobs import read_cron_jobs, read_job_state, runs
from recipes.ctl.inventory.cron.cron_state import ACTIVE, UNKNOWN
from recipes.ctl.inventory.cron.stored_schedules import tasks_without_worker
from recipes.ctl.inventory.reading.names import names_below
from recipes.errors import ClientError, RecipeError
from recipes.jobs.cron.active_runs import SKIPPED
from recipes.jobs.cron.keys import CRON_WORKERS
from recipes.jobs.cron.manual_runs import request_run
from recipes.jobs.cron.schedule import manual_time_text, time_text
from recipes.jobs.schedules.record import ScheduleRecord
from recipes.jobs.schedules.store import ScheduleStore


class NotTriggeredError(RecipeError):
    """Nothing was started, and nothing will be."""


class Triggered(NamedTuple):
    """A manual run.

    Attributes:
        time: The time of the request, in UTC.
        state: ``started``; ``waiting`` for an earlier run; or ``queued``, for a stored schedule.
        message: A sentence that says so.
        process: The process that has started it.
        job_id: The job id of a stored schedule's call.
    """

    time: str
    state: str
    message: str
    process: str | None = None
    job_id: str | None = None


async def trigger(client: Client, job: str, seconds: float) -> Triggered:
    """Run a job once, without changing its schedule. Wait up to ``seconds`` for a worker to start it.

    Raises:
        NotTriggeredError: There is no such job, no worker can run it, or its overlap policy has skipped the run.
    """
    task, slash, name = job.partition("/")
    if slash:
        return await _enqueue(client, task, name)
    await _check_has_worker(client, job)
    # The declaration may be None, because a worker that has just started may not have stored it yet.
    declaration = (await read_job_state(client, job)).declaration
    patience = declaration.late if declaration is not None and declaration.overlap == "wait" else 0
    time, is_waiting = await request_run(client, job, seconds, patience)
    if is_waiting:
        message = f"job {job!r} starts when its current run ends, unless that takes over {patience:g} s"
        return Triggered(time, "waiting", message)
    run = next((run for run in await runs(client, job) if run.time == time), None)
    if run is None:
        cause = "they are busy or hung"
        if declaration is None:
            cause = "grant their role the recipe 'cron' again, and restart them"
        raise NotTriggeredError(
            f"no worker started job {job!r} in {seconds:g} s, so the request was withdrawn: {cause}"
        )
    if run.state == SKIPPED:
        raise NotTriggeredError(f"job {job!r} was skipped: an earlier run is still in progress")
    return Triggered(time, "started", f"job {job!r} started on {run.process}", process=run.process)


def _list_command(client: Client) -> str:
    return kvctl_command("cron", namespace=client.namespace)


async def _check_has_worker(client: Client, job: str) -> None:
    if await names_below(client, f"{CRON_WORKERS}{job}/"):
        return
    (listed,) = await read_cron_jobs(client, [job])
    if listed.state == UNKNOWN and listed.last is None:
        raise NotTriggeredError(f"there is no job {job!r}: `{_list_command(client)}` lists the jobs")
    if listed.state == ACTIVE:
        raise NotTriggeredError(f"job {job!r} runs in a loop over a Cron, which cannot be triggered: use Cron.run")
    raise NotTriggeredError(f"job {job!r} has no worker: start a process that declares it")


async def _enqueue(client: Client, task: str, name: str) -> Triggered:
    store = ScheduleStore(client, task)
    try:
        record = await store.read(name)
    except LookupError as error:
        raise NotTriggeredError(f"{error.args[0]}: `{_list_command(client)}` lists the schedules") from None
    except ValueError as error:
        raise NotTriggeredError(f"schedule {name!r} of task {task!r}: {error}") from None
    if await tasks_without_worker(client, {task}):
        raise NotTriggeredError(f"task {task!r} has no worker: start a process that declares it")
    now = await store.now()
    job_id = await store.enqueue_extra(name, record.definition, now, manual=True)
    message = f"task {task!r} was enqueued as job {job_id}"
    try:
        await _record_call(store, name, manual_time_text(now), job_id)
    except (ClientError, ValueError):
        # Do not raise: the call is already enqueued, and an error would make the operator trigger it a second time.
        message += ", although the schedule will not list this call"
    return Triggered(time_text(now), "queued", message, job_id=job_id)


async def _record_call(store: ScheduleStore, name: str, time: str, job_id: str) -> None:
    """Note a manual call in the schedule's record, so that listings show it. The scheduled times stay as they are."""
    key = store.record_key(name)
    while (item := await store.client.get(key)) is not None:
        record = replace(ScheduleRecord.decode(item.value), manual_time=time, manual_job=job_id)
        if await store.client.txn(when=[ModRevision(key) == item.mod_revision], then=[Put(key, record.encode())]):
            return
