"""An operator's actions on jobs: retry, cancel and discard.

Each action removes or resets the attempt records that show that a queue is failing, although nothing has succeeded.
So it first saves a summary of those failures, which expires when a new dead letter would stop being recent. The
library's own methods save none, because that would add several requests to each of their calls.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from recipes._core.handlers.redelivery import is_store_full
from recipes._runtime.denied_requests import IfPermitted
from recipes.client.txn import Delete, ModRevision
from recipes.ctl.inventory.backlogs.backlog import queue_backlog
from recipes.ctl.inventory.backlogs.queue_retries import RECENT_SECONDS, SavedFailures, may_be_retry
from recipes.ctl.inventory.backlogs.queues import has_succeeded
from recipes.errors import ClientError
from recipes.jobs.queue.cancel import CancelResult, cancel_job
from recipes.jobs.queue.keys import DEAD, DELAYED, LAST_FAILURES, id_in, segment_end
from recipes.jobs.queue.queue import Queue
from recipes.jobs.queue.search import PAGE_KEYS
from recipes.jobs.queue.status import find_job
from recipes.jobs.queue.store import QueueStore

DISCARDS_PER_TXN = 50
"""Dead letters discarded per txn. Each takes two of a txn's 128 operations."""


async def _save_failures(store: QueueStore) -> None:
    client = store.client
    try:
        with IfPermitted():
            retries = (await queue_backlog(client, store.name)).retries
            if retries.attempts and not await has_succeeded(client, store.name, retries.since):
                summary = SavedFailures(retries.error, retries.attempts, retries.since)
                lease = await client.grant_lease(RECENT_SECONDS)
                await client.put(store.base + LAST_FAILURES, summary.encode(), lease=lease)
    except ClientError as error:
        # The action must go on without the summary, because it may be what frees space.
        if not is_store_full(error):
            raise


async def cancel(store: QueueStore, job_id: str, *, created: int | None = None) -> CancelResult:
    """Cancel a job, like :func:`~recipes.jobs.queue.cancel.cancel_job`."""
    await _save_failures(store)
    return await cancel_job(store, job_id, created=created)


async def retry_dead(store: QueueStore, ids: Collection[str] = ()) -> int:
    """Requeue the given dead letters, or all. Return their number."""
    await _save_failures(store)
    return await Queue(store.client, store.name).retry(*ids)


async def run_retries_now(store: QueueStore, ids: Collection[str] = ()) -> int:
    """End the backoff of the given waiting retries, or of all. Return their number. Their attempts stay counted."""
    await _save_failures(store)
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
            # Skip keys that were created after the scan began, because they may belong to jobs that have just run and
            # failed again.
            if item.create_revision <= began and may_be_retry(store, item.key):
                count += await _run_retry_now(store, id_in(item.key), store.place_hint(item.key))
        if not page.more:
            return count
        start = page[-1].key + "\0"


async def _run_retry_now(store: QueueStore, job_id: str, place: str = "") -> bool:
    job = await find_job(store, job_id, place)
    is_waiting = job is not None and job.due_ms > await store.due_ms(0)
    return job is not None and is_waiting and job.tries.has_failed and await job.make_due()


async def discard_dead(store: QueueStore, job_id: str = "", *, until: float = math.inf) -> int:
    """Delete one dead letter, or all dead letters if ``job_id`` is empty. Return how many were deleted.

    A dead letter that was written after revision ``until`` is not deleted.
    """
    await _save_failures(store)
    if job_id:
        job = await find_job(store, job_id, thorough=True)
        return int(job is not None and job.is_dead and job.item.mod_revision <= until and await job.remove())
    count = 0
    start = store.base + DEAD
    end = segment_end(start)
    while page := await store.client.range(start, range_end=end, keys_only=True, limit=DISCARDS_PER_TXN):
        letters = [letter for letter in page if letter.mod_revision <= until]
        unchanged = [ModRevision(letter.key) == letter.mod_revision for letter in letters]
        keys = {key for letter in letters for key in (letter.key, store.tries_key(id_in(letter.key)))}
        if await store.client.txn(when=unchanged, then=[Delete(key) for key in keys]):
            count += len(letters)
            start = page[-1].key + "\0"
    return count
