"""``cron``: lists, triggers and deletes cron jobs and stored schedules."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.client.types import Json
from recipes.ctl.admin.deletion import run_delete
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import (
    Record,
    connected,
    is_table_on_terminal,
    one_name,
    print_json,
    print_outcome,
    show,
)
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.cron.cron_jobs import read_cron_jobs, runs
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.operations.cron_trigger import trigger
from recipes.jobs.cron.history import delete_job
from recipes.jobs.schedules.store import ScheduleStore

OUTPUT_WIDTH = 80

SCHEDULE_KEYS = 2
"""A stored schedule has a record and an index key."""


def run(invocation: Invocation) -> None:
    """Print all jobs, or one job's runs."""
    job = one_name(invocation, "job")
    if job is not None:
        _print_runs(invocation, job)
        return
    jobs = listed(invocation, RecipeKind.CRON, _jobs)
    counts = [column for column in ("running", "waiting", "missed", "pool") if any(one[column] for one in jobs)]
    rows = [one | {"outcome": _state_word(invocation, one["outcome"])} for one in jobs]
    if invocation.printer().name != "json":
        rows = [row | {"last": row["outcome_time"]} for row in rows]
    show(
        invocation,
        rows,
        ["job", "state", "schedule", "zone", "next", "last", "outcome", *counts],
        {"waiting": "retrying"},
    )


def _state_word(invocation: Invocation, state: Json) -> Json:
    return "retrying" if state == "waiting" and is_table_on_terminal(invocation) else state


def _print_runs(invocation: Invocation, job: str) -> None:
    found = listed(invocation, RecipeKind.CRON, lambda client: _runs(client, job), job)
    if invocation.printer().name == "json":
        print_json(invocation, found)
        return
    rows = [
        {
            "exit_code": None,
            **one,
            "state": _state_word(invocation, one["state"]),
            "manual": "yes" if one["manual"] else None,
            "error": _shortened(str(one["error"] or "").partition("\n")[0]),
            "output": _shortened(str(one.get("output", "")).rstrip().rpartition("\n")[2]),
        }
        for one in found
    ]
    columns = ["time", "process", "state", "seconds", "tries"]
    columns += [column for column in ("manual", "job_id", "error") if any(one[column] for one in found)]
    if any("output" in one for one in found):
        columns += ["exit_code", "output"]
    show(invocation, rows, columns)
    if failed := next((one for one in found if one["traceback"]), None):
        invocation.line("")
        invocation.line(f"The run of {failed['time']} failed:")
        invocation.lines(str(failed["traceback"]))


def trigger_run(invocation: Invocation) -> None:
    """Run a job now."""
    job = one_name(invocation, "job")
    if not job:
        raise bad_args(f"expected one job name: {invocation.command.use_line}")
    triggered = connected(invocation, lambda client: trigger(client, job, invocation.timeout))
    print_outcome(invocation, triggered.message, {"job": job, **triggered._asdict()})


def delete(invocation: Invocation) -> None:
    """Delete a job or a stored schedule."""
    run_delete(invocation, "job", _delete)


async def _delete(client: Client, job: str, force: bool) -> int:
    task, _, name = job.partition("/")
    if task and name:
        return SCHEDULE_KEYS if await ScheduleStore(client, task).remove(name) else 0
    return await delete_job(client, job, force=force)


def _shortened(line: str) -> str:
    return line if len(line) <= OUTPUT_WIDTH else f"{line[:OUTPUT_WIDTH]}..."


async def _jobs(client: Client) -> list[Record]:
    return [
        {
            "job": one.job,
            "task": one.task,
            "state": one.state,
            "schedule": one.schedule_text,
            "zone": one.zone,
            "next": one.next,
            "last": one.last,
            "outcome": one.outcome or None,
            "outcome_time": one.outcome_time,
            "running": one.running,
            "waiting": one.waiting,
            "missed": one.missed,
            "pool": one.pool or None,
        }
        for one in await read_cron_jobs(client)
    ]


async def _runs(client: Client, job: str) -> list[Record]:
    return [
        {
            "time": one.time,
            "process": one.process,
            "state": one.state or None,
            "seconds": one.seconds,
            "tries": one.tries,
            "manual": one.is_manual,
            "job_id": one.job_id or None,
            "error": one.error.error if one.error else None,
            "traceback": (one.error.traceback or None) if one.error else None,
            **(one.report._asdict() if one.report else {}),
        }
        for one in await runs(client, job)
    ]
