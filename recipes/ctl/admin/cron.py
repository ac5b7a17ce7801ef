"""``cron``: lists cron jobs and their recent runs."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.client.types import Json
from recipes.ctl.admin.deletion import run_delete
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import one_name, show
from recipes.ctl.core.invocation import Invocation
from recipes.inventory.cron_jobs import read_cron_jobs, runs
from recipes.inventory.key_classifier import RecipeKind
from recipes.jobs.cron.history import delete_job

OUTPUT_WIDTH = 80

Record = dict[str, Json]


def run(invocation: Invocation) -> None:
    """Print all jobs, or one job's runs."""
    job = one_name(invocation, "job")
    if job is None:
        jobs = listed(invocation, RecipeKind.CRON, _jobs)
        missed = ["missed"] if any(one["missed"] for one in jobs) else []
        show(invocation, jobs, ["job", "last", "running", "waiting", *missed])
        return
    found = listed(invocation, RecipeKind.CRON, lambda client: _runs(client, job), job)
    columns = ["time", "process", "state", "seconds", "tries"]
    if invocation.printer().name != "json" and any("output" in one for one in found):
        columns += ["exit_code", "output"]
        found = [{"exit_code": None, **one, "output": _last_line(str(one.get("output", "")))} for one in found]
    show(invocation, found, columns)


def delete(invocation: Invocation) -> None:
    """Delete a job."""
    run_delete(invocation, "job", lambda client, name, force: delete_job(client, name, force=force))


def _last_line(output: str) -> str:
    """Return the last line, shortened for a table."""
    line = output.rstrip().rpartition("\n")[2]
    return line if len(line) <= OUTPUT_WIDTH else f"{line[:OUTPUT_WIDTH]}..."


async def _jobs(client: Client) -> list[Record]:
    return [
        {"job": one.job, "last": one.last, "running": one.running, "waiting": one.waiting, "missed": one.missed}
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
            **(one.report._asdict() if one.report else {}),
        }
        for one in await runs(client, job)
    ]
