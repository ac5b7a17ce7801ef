"""``queue jobs`` and ``queue cancel``: the jobs of a work queue."""

from __future__ import annotations

import shlex
import time
from datetime import UTC, datetime

from kvserver.system.textfile import readable
from recipes.client.client import Client
from recipes.client.types import Json
from recipes.console.formatting import length
from recipes.console.values import brief
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import connected, print_json, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.inventory.backlog import written_by
from recipes.inventory.jobs import CANCEL_OUTCOMES, NO_RECORD, ListedJob, read_job, read_jobs
from recipes.inventory.key_classifier import RecipeKind
from recipes.jobs.queue.cancel import cancel_job
from recipes.jobs.queue.store import QueueStore

Record = dict[str, Json]

COLUMNS = ("id", "state", "attempt", "worker", "when", "value", "error")

ERROR_CHARS_MAX = 60
"""The length of an error in the table."""


def jobs(invocation: Invocation) -> None:
    """Print a page of a queue's jobs, or one job."""
    if len(invocation.words) == 1:
        _print_page(invocation, *invocation.words)
    elif len(invocation.words) == 2:
        _print_job(invocation, *invocation.words)
    else:
        raise bad_args("queue jobs requires a queue name, optionally followed by a job ID")


def cancel(invocation: Invocation) -> None:
    """Cancel a job. Fail if it was neither waiting nor running."""
    if len(invocation.words) != 2:
        raise bad_args("queue cancel requires a queue name and a job ID")
    queue, job_id = invocation.words
    result = connected(invocation, lambda client: cancel_job(QueueStore(client, queue), job_id))
    text = readable(f"job {job_id} of queue {queue} {CANCEL_OUTCOMES[result]}")
    if invocation.printer().name == "json":
        print_json(invocation, {"queue": queue, "id": job_id, "result": result.value})
    elif result:
        invocation.line(text)
    if not result:
        raise CommandError(EXIT_ERROR, text)


def _print_page(invocation: Invocation, queue: str) -> None:
    flags = invocation.flags
    limit = flags.number("limit")
    if limit < 1:
        raise bad_args(f"--limit={limit}: must be at least 1")
    cursor = ""

    async def read(client: Client) -> list[Record]:
        nonlocal cursor
        page = await read_jobs(client, queue, state=flags.text("state"), after=flags.text("after"), limit=limit)
        cursor = page.cursor
        return await _records(client, page.jobs)

    records = listed(invocation, RecipeKind.QUEUE, read, queue)
    is_json = invocation.printer().name == "json"
    show(invocation, records if is_json else [*map(_row, records)], COLUMNS)
    if cursor and not is_json:
        invocation.eprint(readable(f"There are more jobs: add --after {shlex.quote(cursor)}"))


def _print_job(invocation: Invocation, queue: str, job_id: str) -> None:
    if given := invocation.flags.given & {"state", "limit", "after"}:
        raise bad_args(f"--{min(given)} applies to the list of jobs: omit it, or the job ID")

    async def read(client: Client) -> list[Record]:
        job = await read_job(client, queue, job_id)
        return [] if job is None else await _records(client, [job])

    records = listed(invocation, RecipeKind.QUEUE, read, queue)
    if not records:
        raise CommandError(EXIT_ERROR, readable(f"job {job_id} of queue {queue} {NO_RECORD}"))
    record = {name: value for name, value in records[0].items() if name != "cursor"}
    if invocation.printer().name == "json":
        print_json(invocation, record)
        return
    traceback = str(record.pop("traceback"))
    fields = [{"field": name, "value": value} for name, value in record.items() if value not in (None, "", {})]
    show(invocation, fields, ("field", "value"))
    if traceback:
        invocation.line("\n" + readable(traceback, keep="\n\t"))


async def _records(client: Client, found: list[ListedJob]) -> list[Record]:
    started = await written_by(client, sorted({job.claimed_at for job in found} - {0}))
    records: list[Record] = []
    for job in found:
        status = job.status
        item = job.stored.to_item()
        records.append(
            {
                "id": status.id,
                "state": status.state,
                "attempt": status.attempt,
                "priority": item.priority,
                "worker": status.worker,
                "enqueued_at": _iso(status.enqueued_at),
                "started_at": _iso(started.get(job.claimed_at)),
                "due_at": _iso(status.due_at),
                "dead_at": _iso(job.dead_at),
                "value": item.value.decode(errors="replace"),
                "headers": {**item.headers},
                "error": status.error,
                "traceback": status.traceback,
                "cursor": job.cursor,
            }
        )
    return records


def _iso(when: datetime | float | None) -> str | None:
    if not when:
        return None
    moment = when if isinstance(when, datetime) else datetime.fromtimestamp(when, UTC)
    return moment.isoformat(timespec="seconds")


def _row(record: Record) -> Record:
    error = str(record["error"])
    if len(error) > ERROR_CHARS_MAX:
        error = error[:ERROR_CHARS_MAX] + " …"
    return record | {"when": _when(record), "value": brief(str(record["value"]).encode()), "error": error}


def _when(record: Record) -> str | None:
    """Describe the time that matters in a job's state."""
    field, text = {
        "running": ("started_at", "started {} ago"),
        "queued": ("enqueued_at", "enqueued {} ago"),
        "delayed": ("due_at", "due in {}"),
        "dead": ("dead_at", "failed {} ago"),
    }[str(record["state"])]
    if record[field] is None:
        return None
    seconds = abs(time.time() - datetime.fromisoformat(str(record[field])).timestamp())
    return text.format(length(max(1, seconds)))
