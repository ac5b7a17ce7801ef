"""The jobs of a queue, page by page. A page takes a few requests, however long the queue is.

Each state is one or two key ranges. A cursor is the state and the last key that was read, so it stays valid while jobs
come and go. A job that changes its state between two pages may be on both, or on neither.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import KeyValue, RangeResult
from recipes.jobs.queue.keys import CLAIMS, DEAD, DELAYED, READY, id_in, segment_end
from recipes.jobs.queue.queue import Queue
from recipes.jobs.queue.store import QueueStore, Tries
from recipes.service.calls.cancel import CancelResult
from recipes.service.calls.status import JobState, JobStatus, StoredJob, find_job, likely_keys

STATES: tuple[JobState, ...] = ("running", "queued", "delayed", "dead")
"""In the order in which they are listed."""

BATCH_JOBS = 50
"""Jobs read per request. Each takes two of a txn's 128 operations."""

NO_RECORD = "was not found: a finished or cancelled job leaves no record"

CANCEL_OUTCOMES = {
    CancelResult.REMOVED: "was waiting, and is removed",
    CancelResult.INTERRUPTED: "was running, and is removed; it will not be acknowledged or retried",
    CancelResult.DEAD: "is a dead letter, so there is nothing to cancel",
    CancelResult.NOT_FOUND: NO_RECORD,
}
"""What the tools say about a job after an attempt to cancel it."""

_ITEM = re.compile(rf"(?:{READY}\d+/\d+|{DELAYED}\d+/\d+|{DEAD}\d+)/[^/]+", re.ASCII)


class ListedJob(NamedTuple):
    """A job, its status when it was read, and the cursor of the jobs after it."""

    stored: StoredJob
    status: JobStatus
    cursor: str = ""

    @property
    def claimed_at(self) -> int:
        """The revision at which a running job was claimed, or 0."""
        claim = self.stored.claim
        return claim.create_revision if claim is not None and self.stored.is_running else 0

    @property
    def dead_at(self) -> int:
        """The Unix time at which a dead letter failed, or 0."""
        return self.stored.tries.dead_at if self.stored.is_dead else 0


class JobPage(NamedTuple):
    """Some jobs, and the cursor of the next page, or "" if there is none."""

    jobs: list[ListedJob]
    cursor: str


class _Span(NamedTuple):
    """A range of keys, relative to the queue's prefix, whose jobs have one state."""

    state: JobState
    start: str
    end: str


async def read_job(client: Client, queue: str, job_id: str) -> ListedJob | None:
    """Return a job, or None if it is finished or unknown."""
    stored = await find_job(Queue(client, queue)._store, job_id)
    return None if stored is None else ListedJob(stored, stored.status(await stored.store.due_ms(0)))


async def read_jobs(client: Client, queue: str, *, state: str = "", after: str = "", limit: int) -> JobPage:
    """Return up to ``limit`` jobs: all, or those in one state. ``after`` is the cursor of the previous page.

    Raises:
        ValueError: The state or the cursor is invalid.
    """
    store = Queue(client, queue)._store
    now_ms = await store.due_ms(0)
    jobs: list[ListedJob] = []
    for span in _remaining_spans(now_ms, state, after):
        start = store.base + span.start
        while start < store.base + span.end:
            # One more job shows whether there is a next page. Running jobs are among the queued ones, and are skipped.
            size = BATCH_JOBS if span.state == "queued" else min(BATCH_JOBS, limit - len(jobs) + 1)
            page = await client.range(start, range_end=store.base + span.end, limit=size)
            read = _claimed_jobs if span.state == "running" else _unclaimed_jobs
            for key, stored in (await read(store, page)).items():
                if len(jobs) == limit:
                    return JobPage(jobs, jobs[-1].cursor)
                cursor = f"{span.state}:{key.removeprefix(store.base)}"
                jobs.append(ListedJob(stored, stored.status(now_ms), cursor))
            if not page.more:
                break
            start = page[-1].key + "\0"
    return JobPage(jobs, "")


def _remaining_spans(now_ms: int, state: str, after: str) -> list[_Span]:
    """Return the ranges that follow a cursor. Within a state, keys only grow."""
    if state and state not in STATES:
        raise ValueError(f"unknown state {state!r}: expected one of {', '.join(STATES)}")
    not_due = f"{DELAYED}{now_ms + 1:014d}"
    spans = [
        _Span("running", CLAIMS, segment_end(CLAIMS)),
        _Span("queued", DELAYED, not_due),
        _Span("queued", READY, segment_end(READY)),
        _Span("delayed", not_due, segment_end(DELAYED)),
        _Span("dead", DEAD, segment_end(DEAD)),
    ]
    spans = [span for span in spans if state in ("", span.state)]
    if not after:
        return spans
    last_state, _, last_key = after.partition(":")
    if last_state not in STATES or not last_key:
        raise ValueError(f"invalid cursor {after!r}: use the one that came with the previous page")
    return [
        span._replace(start=max(span.start, last_key + "\0")) if span.state == last_state else span
        for span in spans
        if STATES.index(span.state) >= STATES.index(last_state)
    ]


async def _unclaimed_jobs(store: QueueStore, page: RangeResult) -> dict[str, StoredJob]:
    """Return the jobs of a page of items, by their keys."""
    items = [item for item in page if _ITEM.fullmatch(item.key, len(store.base))]
    keys = [key(id_in(item.key)) for item in items for key in (store.claim_key, store.tries_key)]
    found = await _read_all(store, keys, page.revision)
    return {
        item.key: StoredJob(store, item, None, Tries.decode(record))
        for item, claim, record in zip(items, found[::2], found[1::2], strict=True)
        if claim is None
    }


async def _claimed_jobs(store: QueueStore, page: RangeResult) -> dict[str, StoredJob]:
    """Return the jobs of a page of claims, by the keys of those."""
    ids = [id_in(claim.key) for claim in page]
    records = [Tries.decode(record) for record in await _read_all(store, [*map(store.tries_key, ids)], page.revision)]
    keys = [
        next(iter(likely_keys(store, job_id, tries.place)), store.base)
        for job_id, tries in zip(ids, records, strict=True)
    ]
    jobs = {}
    for claim, tries, item in zip(page, records, await _read_all(store, keys, page.revision), strict=True):
        stored = await find_job(store, id_in(claim.key)) if item is None else StoredJob(store, item, claim, tries)
        if stored is not None and stored.claim is not None:
            jobs[claim.key] = stored
    return jobs


async def _read_all(store: QueueStore, keys: list[str], revision: int) -> list[KeyValue | None]:
    if not keys:
        return []
    result = await store.client.txn(then=[Get(key, revision=revision) for key in keys])
    return [result.range(index).first for index in range(len(keys))]
