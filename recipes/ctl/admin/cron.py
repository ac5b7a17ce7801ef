"""``cron``: jobs with a timetable, and what became of their last runs."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.client.types import Json
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import one_name, show
from recipes.ctl.core.invocation import Invocation
from recipes.inventory.layout import RecipeKind
from recipes.inventory.timetables import runs, timetables

Record = dict[str, Json]


def run(invocation: Invocation) -> None:
    """Print the jobs, or the runs of one."""
    job = one_name(invocation, "job")
    if job is None:
        show(invocation, listed(invocation, RecipeKind.TIMETABLE, _jobs), ("job", "last", "running", "waiting"))
    else:
        columns = ("time", "process", "state", "seconds", "tries")
        show(invocation, listed(invocation, RecipeKind.TIMETABLE, lambda client: _runs(client, job), job), columns)


async def _jobs(client: Client) -> list[Record]:
    return [
        {"job": one.job, "last": one.last, "running": one.running, "waiting": one.waiting}
        for one in await timetables(client)
    ]


async def _runs(client: Client, job: str) -> list[Record]:
    return [
        {
            "time": one.time,
            "process": one.process,
            "state": one.state or None,
            "seconds": one.seconds,
            "tries": one.tries,
        }
        for one in await runs(client, job)
    ]
