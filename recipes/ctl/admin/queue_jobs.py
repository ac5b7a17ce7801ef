"""``queue jobs`` and ``queue cancel``: the jobs of a work queue."""

from __future__ import annotations

import math
import shlex
import time
from datetime import UTC, datetime

from kvserver.system.textfile import readable
from recipes._core.quantities import length
from recipes.client.client import Client
from recipes.ctl.admin.namespaces import listed
from recipes.ctl.core.application import Record, connected, print_json, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.backlogs.backlog import written_by
from recipes.ctl.inventory.backlogs.jobs import (
    CANCEL_OUTCOMES,
    NO_RECORD,
    PREVIEW_BYTES_MAX,
    locate_job,
    read_job,
    read_values,
    running_jobs,
)
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.summaries import brief
from recipes.ctl.operations import jobs as job_actions
from recipes.jobs.queue.listing import ListedJob, read_page
from recipes.jobs.queue.search import origin_of
from recipes.jobs.queue.store import QueueStore

COLUMNS = ("id", "state", "attempt", "worker", "when", "value", "error")

ERROR_CHARS_MAX = 60
"""The length of an error in the table."""


def jobs(invocation: Invocation) -> None:
    """Print a page of a queue's jobs, the running jobs of all queues, or one job."""
    words = invocation.words
    job_id = invocation.flags.text("id")
    if len(words) == 2 and not job_id:
        _print_job(invocation, *words)
    elif len(words) <= 1 and job_id:
        _print_job(invocation, words[0] if words else None, job_id)
    elif len(words) == 1 and origin_of(words[0]) is not None:
        # The argument has the form of a generated job id, so it is not a queue's name.
        _print_job(invocation, None, words[0])
    elif len(words) == 1:
        _print_page(invocation, *words)
    elif not words and invocation.flags.text("state") == "running" and not invocation.flags.text("after"):
        _print_running(invocation)
    else:
        raise bad_args(
            "queue jobs requires a queue name and optionally a job ID; for all queues, --id or --state running"
        )


def cancel(invocation: Invocation) -> None:
    """Cancel a job. Fail if it was neither waiting nor running."""
    queue, job_id = invocation.expect_words(2, "queue cancel requires a queue name and a job ID")
    result = connected(invocation, lambda client: job_actions.cancel(QueueStore(client, queue), job_id))
    text = readable(f"job {job_id} of queue {queue} {CANCEL_OUTCOMES[result]}")
    if invocation.printer().name == "json":
        print_json(invocation, {"queue": queue, "id": job_id, "result": result.value})
    elif result:
        invocation.line(text)
    if not result:
        raise CommandError(EXIT_ERROR, text)


def _limit(invocation: Invocation) -> int:
    limit = invocation.flags.number("limit")
    if limit < 1:
        raise bad_args(f"--limit={limit}: must be at least 1")
    return limit


def _print_running(invocation: Invocation) -> None:
    limit = _limit(invocation)

    async def read(client: Client) -> list[Record]:
        return await _records(invocation, client, await running_jobs(client, limit + 1))

    records = connected(invocation, read)
    is_json = invocation.printer().name == "json"
    show(invocation, records[:limit] if is_json else [*map(_row, records[:limit])], ("queue", *COLUMNS))
    if len(records) > limit:
        invocation.eprint(f"These {limit} have run the longest. For more, raise --limit.")


def _print_page(invocation: Invocation, queue: str) -> None:
    flags = invocation.flags
    limit = _limit(invocation)
    cursor = ""

    async def read(client: Client) -> list[Record]:
        nonlocal cursor
        page = await read_page(
            QueueStore(client, queue), state=flags.text("state"), after=flags.text("after"), limit=limit
        )
        cursor = page.cursor
        return await _records(invocation, client, page.jobs)

    records = listed(invocation, RecipeKind.QUEUE, read, queue)
    is_json = invocation.printer().name == "json"
    show(invocation, records if is_json else [*map(_row, records)], COLUMNS)
    if cursor:
        invocation.eprint(f"There are more jobs: add --after {shlex.quote(cursor)}")


def _print_job(invocation: Invocation, queue: str | None, job_id: str) -> None:
    if given := invocation.flags.given & {"state", "limit", "after"}:
        raise bad_args(f"--{min(given)} applies to the list of jobs: omit it, or the job ID")

    async def read(client: Client) -> list[Record]:
        found = await locate_job(client, job_id) if queue is None else [await read_job(client, queue, job_id)]
        return await _records(invocation, client, [job for job in found if job is not None])

    records = listed(invocation, RecipeKind.QUEUE, read, queue)
    if not records:
        where = "" if queue is None else f" of queue {queue}"
        raise CommandError(EXIT_ERROR, readable(f"job {job_id}{where} {NO_RECORD}"))
    if len(records) > 1:
        queues = ", ".join(str(record["queue"]) for record in records)
        raise CommandError(EXIT_ERROR, readable(f"several queues have a job {job_id}, so name one: {queues}"))
    record = {name: value for name, value in records[0].items() if name != "cursor"}
    if invocation.printer().name == "json":
        print_json(invocation, record)
        return
    traceback = str(record.pop("traceback"))
    fields = [{"field": name, "value": value} for name, value in record.items() if value not in (None, "", {})]
    show(invocation, fields, ("field", "value"))
    if traceback:
        invocation.lines("\n" + traceback)


async def _records(invocation: Invocation, client: Client, found: list[ListedJob]) -> list[Record]:
    values = await read_values(found, math.inf if invocation.printer().name == "json" else PREVIEW_BYTES_MAX)
    started = await written_by(client, sorted({job.claimed_at for job in found} - {0}))
    records: list[Record] = []
    for job, value in zip(found, values, strict=True):
        status = job.status
        item = job.stored.to_item()
        records.append(
            {
                "queue": job.stored.store.name,
                "id": status.id,
                "state": status.state,
                "attempt": status.attempt,
                "priority": item.priority,
                "worker": status.worker,
                "enqueued_at": _iso(status.enqueued_at),
                "started_at": _iso(started.get(job.claimed_at)),
                "due_at": _iso(status.due_at),
                "dead_at": _iso(job.dead_at),
                "value": None if value is None else value.decode(errors="replace"),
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
    value = None if record["value"] is None else brief(str(record["value"]).encode())
    return record | {"when": _when(record), "value": value, "error": error}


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
