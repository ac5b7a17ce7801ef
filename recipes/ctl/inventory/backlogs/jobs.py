"""What the tools show of jobs, beyond what applications can read."""

from __future__ import annotations

from collections.abc import Sequence

from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.ctl.inventory.backlogs.queues import queue_names, read_queues
from recipes.ctl.inventory.reading.batching import read_together
from recipes.jobs.queue.cancel import CancelResult
from recipes.jobs.queue.listing import ListedJob, read_page
from recipes.jobs.queue.status import find_job
from recipes.jobs.queue.store import QueueStore

NO_RECORD = "was not found: a finished or cancelled job leaves no record"

CANCEL_OUTCOMES = {
    CancelResult.REMOVED: "was waiting, and is removed",
    CancelResult.INTERRUPTED: "was running, and is removed; it will not be acknowledged or retried",
    CancelResult.DEAD: "is a dead letter, so there is nothing to cancel",
    CancelResult.NOT_FOUND: NO_RECORD,
}
"""What the tools say about a job after an attempt to cancel it."""

PREVIEW_BYTES_MAX = 256 * 1024
"""A listing shows the start of each value. The protocol can only read a whole one, so it stops at about this total."""

VALUES_PER_READ = 16


async def read_job(client: Client, queue: str, job_id: str) -> ListedJob | None:
    """Return a job with its value, or None if it is finished or unknown."""
    stored = await find_job(QueueStore(client, queue), job_id)
    return None if stored is None else ListedJob(stored, stored.status(await stored.store.due_ms(0)))


async def locate_job(client: Client, job_id: str) -> list[ListedJob]:
    """Return the jobs with an id in all queues. Several queues may have the same custom id."""
    queues = await queue_names(client, inboxes=True)
    found = await read_together(client, queues, lambda view, name: if_permitted(read_job(view, name, job_id), None))
    return [job for job in found if job is not None]


async def running_jobs(client: Client, limit: int) -> list[ListedJob]:
    """Return up to ``limit`` running jobs of each queue, the longest-running first."""
    queues = await read_queues(client, await queue_names(client, inboxes=True))
    jobs = []
    for name, counts in queues.items():
        if counts.running:
            jobs += (await read_page(QueueStore(client, name), state="running", limit=counts.running + limit)).jobs
    return sorted((job for job in jobs if job.claimed_at), key=lambda job: job.claimed_at)[:limit]


async def read_values(jobs: Sequence[ListedJob], bytes_max: float = PREVIEW_BYTES_MAX) -> list[bytes | None]:
    """Return the values of listed jobs, or None beyond ``bytes_max``. The first is read alone, to learn its size."""
    values: list[bytes | None] = []
    largest = 0
    while len(values) < len(jobs) and largest < bytes_max:
        count = int(min(VALUES_PER_READ, bytes_max / (largest + 1) + 1)) if values else 1
        batch = jobs[len(values) : len(values) + count]
        reads = [Get(job.stored.item.key, revision=job.revision) for job in batch]
        result = await batch[0].stored.store.client.txn(then=reads)
        for index, job in enumerate(batch):
            value = (result.range(index).first or job.stored.item).value
            values.append(value)
            largest = max(largest, len(value))
            bytes_max -= len(value)
    return values + [None] * (len(jobs) - len(values))
