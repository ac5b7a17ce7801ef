"""Job pages: the jobs of a queue by state, and one job with its traceback."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from recipes.ctl.console import values
from recipes.ctl.console.confirmation import ask
from recipes.ctl.console.formatting import readable
from recipes.ctl.console.pagination import ROWS_MAX, cursor_pager
from recipes.ctl.console.request_context import Done, Page, RequestContext
from recipes.ctl.console.revision_ages import ages
from recipes.ctl.console.urls import RequestError
from recipes.ctl.inventory.backlogs.jobs import (
    CANCEL_OUTCOMES,
    NO_RECORD,
    locate_job,
    read_job,
    read_values,
    running_jobs,
)
from recipes.ctl.operations.jobs import cancel
from recipes.jobs.queue.cancel import CancelResult
from recipes.jobs.queue.keys import QUEUES, queue_base
from recipes.jobs.queue.listing import STATES, ListedJob, read_page
from recipes.jobs.queue.status import read_stats
from recipes.jobs.queue.store import QueueStore

PATH = "/queues/jobs"


async def show(ctx: RequestContext) -> Page:
    """Show the jobs of a queue, or one of them. Without a queue, show the running jobs, or find one by its id."""
    queue = ctx.query.text("queue")
    job_id = ctx.query.text("id")
    with valid_arguments():
        if not queue:
            return await _show_all_queues(ctx, job_id.strip())
        return await (_show_job(ctx, queue, job_id) if job_id else _show_jobs(ctx, queue))


@contextmanager
def valid_arguments() -> Iterator[None]:
    """Report an invalid name, id, state or cursor as the request's error."""
    try:
        yield
    except ValueError as error:
        raise RequestError(str(error)) from None


async def with_previews(jobs: Sequence[ListedJob]) -> list[tuple[ListedJob, str]]:
    """Pair each job with the start of its value. Large values are not read."""
    found = zip(jobs, await read_values(jobs), strict=True)
    return [(job, "…" if value is None else values.brief(value)) for job, value in found]


def _can_exist(job_id: str) -> bool:
    """Return whether the id is valid for a job. Searching for an invalid id finds nothing, and is not an error."""
    return "/" not in job_id


async def _show_all_queues(ctx: RequestContext, job_id: str) -> Page:
    jobs = []
    if _can_exist(job_id):
        jobs = await (locate_job(ctx.recipes, job_id) if job_id else running_jobs(ctx.recipes, ROWS_MAX))
    if job_id and len(jobs) == 1:
        return await _show_job(ctx, jobs[0].stored.store.name, job_id)
    details = {
        "queue": "",
        "id": job_id,
        "state": "" if job_id else "running",
        "no_record": NO_RECORD,
        "is_cut": len(jobs) == ROWS_MAX,
        "jobs": await with_previews(jobs),
        "ages": await ages(ctx, {job.claimed_at for job in jobs} - {0}),
    }
    return Page("jobs.html", "Jobs", details, (ctx.below(QUEUES),), every=5.0)


async def _show_jobs(ctx: RequestContext, queue: str) -> Page:
    state = ctx.query.text("state")
    after = ctx.query.text("after")
    page = await read_page(QueueStore(ctx.recipes, queue), state=state, after=after, limit=ROWS_MAX)
    # If this page has become empty, show the first page instead.
    if after and not page.jobs:
        after = ""
        page = await read_page(QueueStore(ctx.recipes, queue), state=state, limit=ROWS_MAX)
    stats = await read_stats(QueueStore(ctx.recipes, queue))
    counts: dict[str, int] = {name: getattr(stats, name) for name in STATES}
    counts = {"": sum(counts.values()), **counts}
    details = {
        "queue": queue,
        "state": state,
        "counts": counts,
        "jobs": await with_previews(page.jobs),
        "ages": await ages(ctx, {job.claimed_at for job in page.jobs} - {0}),
        "pager": cursor_pager(ctx, len(page.jobs), counts[state], page.cursor, is_first=not after),
    }
    return Page("jobs.html", f"Jobs of {queue}", details, (ctx.below(queue_base(queue)),), every=5.0)


async def _show_job(ctx: RequestContext, queue: str, job_id: str) -> Page:
    job = await read_job(ctx.recipes, queue, job_id) if _can_exist(job_id) else None
    # The id may have been pasted with spaces around it. Strip them only after the exact id was not found, because a
    # real id may begin or end with a space.
    if job is None and job_id.strip() not in ("", job_id):
        return await _show_job(ctx, queue, job_id.strip())
    details = {
        "queue": queue,
        "id": job_id,
        "job": job,
        "no_record": NO_RECORD,
        "shown": None if job is None else values.show(job.stored.item.value),
        "ages": await ages(ctx, [job.claimed_at] if job is not None and job.claimed_at else []),
    }
    return Page("job.html", f"Job {job_id}", details, (ctx.below(queue_base(queue)),), every=5.0)


async def change(ctx: RequestContext) -> Page | Done:
    """Cancel a job."""
    queue = ctx.query.text("queue")
    job_id = ctx.query.text("id")
    with valid_arguments():
        job = await read_job(ctx.recipes, queue, job_id)
    result = CancelResult.NOT_FOUND
    if job is not None:
        # Identify the job by its key's create revision, because a later job can have the same id.
        created = job.stored.item.create_revision
        question = ask(
            ctx,
            "Cancel this job?",
            f"Job {readable(job_id)} is removed and not retried. If it is running, what it has done so far is not "
            f"undone. Its value is: {values.brief(job.stored.item.value)}",
            button="Cancel the job",
            seen=str(created),
        )
        if question is not None:
            return question
        result = await cancel(QueueStore(ctx.recipes, queue), job_id, created=created)
    has_failed = result in (CancelResult.DEAD, CancelResult.NOT_FOUND)
    return Done(f"Job {job_id} {CANCEL_OUTCOMES[result]}.", ctx.link(PATH, queue=queue), has_failed=has_failed)
