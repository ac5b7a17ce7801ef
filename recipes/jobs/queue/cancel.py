"""Cancels a job, and stops its handler.

One txn deletes the job's keys, on the condition that its claim, or the lack of one, is the one just read. Claims and
acknowledgements are txns on the same keys, so exactly one side of each race wins, also against a worker of an earlier
release. The txn also writes two keys, which expire with the queue's other receipts:

- a receipt with the result, by which the caller recognises its own txn after a lost response;
- for a claimed job, a notice. Workers watch these to stop the handler. A worker that lost the response to its
  acknowledgement reads the notice to learn who deleted the claim.

A full store has no room for either. The job is then cancelled without them, and its handler runs to its end.
"""

from __future__ import annotations

import secrets
from enum import StrEnum
from uuid import UUID

from recipes._core.handlers.redelivery import is_store_full
from recipes._core.handoff import receipt_lease
from recipes.client.idempotent_writes import commit_once
from recipes.client.txn import Operation, Put
from recipes.errors import ClientError, OutcomeUnknownError
from recipes.jobs.queue.keys import RECEIPTS, cancelled_key
from recipes.jobs.queue.status import StoredJob, find_job
from recipes.jobs.queue.store import ID_BYTES, QueueStore


class CancelResult(StrEnum):
    """What ``Task.cancel`` did. The first two are true, and the others false.

    Attributes:
        REMOVED: The call was waiting, and does not run again.
        INTERRUPTED: A worker had claimed the call. Its handler may have run in part or to its end, but it is neither
            acknowledged nor retried.
        DEAD: The call is a dead letter, and stays one.
        NOT_FOUND: The call had finished or been cancelled, or the id is unknown.
    """

    REMOVED = "removed"
    INTERRUPTED = "interrupted"
    DEAD = "dead"
    NOT_FOUND = "not_found"

    def __bool__(self) -> bool:
        return self in (CancelResult.REMOVED, CancelResult.INTERRUPTED)


async def cancel_job(store: QueueStore, job_id: str | int | UUID, *, created: int | None = None) -> CancelResult:
    """Cancel a waiting or running job. If ``created`` is given, the job's key must have that create revision.

    Raises:
        OutcomeUnknownError: The job may have been cancelled.
    """
    receipt = f"{store.base}{RECEIPTS}cancel-{secrets.token_hex(ID_BYTES)}"
    has_failed = False
    while True:
        job = await find_job(store, job_id)
        # Look for the receipt of an earlier txn whose response was lost. That txn may have arrived late and cancelled
        # the job after all, because its conditions become true again when a claim is created and then deleted.
        if has_failed and (stored := await store.client.get(receipt)) is not None:
            return CancelResult(stored.text)
        if job is None or created not in (None, job.item.create_revision):
            return CancelResult.NOT_FOUND
        if job.is_dead:
            return CancelResult.DEAD
        result = CancelResult.INTERRUPTED if job.is_running else CancelResult.REMOVED
        if await _remove(job, receipt, result):
            stored = await store.client.get(receipt) if has_failed else None
            return result if stored is None else CancelResult(stored.text)
        has_failed = True


async def _remove(job: StoredJob, receipt: str, result: CancelResult) -> bool:
    """Delete a job unless it has changed. Return whether this txn, or another with the same receipt, did."""
    store = job.store
    try:
        lease_id = await receipt_lease(store.client, store.base + RECEIPTS, None)
        writes: list[Operation] = [*job.removal(), Put(receipt, result.value, lease=lease_id)]
        if job.claim is not None:
            writes.append(Put(cancelled_key(store.name, job.id, job.claim.create_revision), "", lease=lease_id))
        return await commit_once(store.client, receipt, writes, when=job.unchanged()) is not None
    except ClientError as error:
        if isinstance(error, OutcomeUnknownError) or not is_store_full(error):
            raise
    return await job.remove()
