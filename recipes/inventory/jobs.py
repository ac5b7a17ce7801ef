"""What the tools show of jobs and do with them, beyond what applications can."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence

from recipes.client.client import Client
from recipes.client.txn import Delete, Get, ModRevision
from recipes.inventory.access import if_permitted
from recipes.inventory.queue_retries import may_be_retry
from recipes.inventory.queues import QUEUES_CONCURRENT_MAX, queue_names, read_queues
from recipes.jobs.queue.cancel import CancelResult
from recipes.jobs.queue.keys import DEAD, DELAYED, id_in, segment_end
from recipes.jobs.queue.listing import ListedJob, read_page
from recipes.jobs.queue.search import PAGE_KEYS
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

DISCARDS_PER_TXN = 50
"""Each takes two of a txn's 128 operations."""


async def read_job(client: Client, queue: str, job_id: str) -> ListedJob | None:
    """Return a job with its value, or None if it is finished or unknown."""
    stored = await find_job(QueueStore(client, queue), job_id)
    return None if stored is None else ListedJob(stored, stored.status(await stored.store.due_ms(0)))


async def locate_job(client: Client, job_id: str) -> list[ListedJob]:
    """Return the jobs with an id in all queues. Several queues may have the same custom id."""
    slots = asyncio.Semaphore(QUEUES_CONCURRENT_MAX)

    async def read(queue: str) -> ListedJob | None:
        async with slots:
            return await if_permitted(read_job(client, queue, job_id), None)

    found = await asyncio.gather(*map(read, await queue_names(client, inboxes=True)))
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
    """Return the values of listed jobs, and None for those beyond the limit. The first shows how large they are."""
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


async def run_retries_now(store: QueueStore, ids: Collection[str] = ()) -> int:
    """End the backoff of the given waiting retries, or of all. Return their number. Their attempts stay counted."""
    if ids:
        return sum([await _run_retry_now(store, job_id) for job_id in set(ids)])
    count = 0
    start = store.delayed_key(await store.due_ms(0) + 1, 0, "")
    began = 0
    while True:
        page = await store.client.range(
            start, range_end=segment_end(store.base + DELAYED), keys_only=True, limit=PAGE_KEYS
        )
        began = began or page.revision
        for item in page:
            # A newer key may be that of a job that has just run and failed again.
            if item.create_revision <= began and may_be_retry(store, item.key):
                count += await _run_retry_now(store, id_in(item.key), store.place_hint(item.key))
        if not page.more:
            return count
        start = page[-1].key + "\0"


async def _run_retry_now(store: QueueStore, job_id: str, place: str = "") -> bool:
    job = await find_job(store, job_id, place)
    is_waiting = job is not None and job.due_ms > await store.due_ms(0)
    return job is not None and is_waiting and job.tries.has_failed and await job.make_due()


async def discard_dead(store: QueueStore, job_id: str = "") -> int:
    """Delete one dead letter, or all, without reading their values. Return their number."""
    if job_id:
        job = await find_job(store, job_id, thorough=True)
        return int(job is not None and job.is_dead and await job.remove())
    count = 0
    start = store.base + DEAD
    end = segment_end(start)
    while page := await store.client.range(start, range_end=end, keys_only=True, limit=DISCARDS_PER_TXN):
        unchanged = [ModRevision(letter.key) == letter.mod_revision for letter in page]
        keys = {key for letter in page for key in (letter.key, store.tries_key(id_in(letter.key)))}
        if await store.client.txn(when=unchanged, then=[Delete(key) for key in keys]):
            count += len(page)
            start = page[-1].key + "\0"
    return count
