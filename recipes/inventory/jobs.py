"""The jobs of a queue, page by page. A page takes a few requests, however long the queue is.

Each state is one or two key ranges. A cursor is the state and the last key that was read, so it stays valid while jobs
come and go. A job that changes its state between two pages may be on both, or on neither.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

from recipes.client.client import Client
from recipes.client.txn import Get
from recipes.client.types import KeyValue, RangeResult
from recipes.jobs.queue.cancel import CancelResult
from recipes.jobs.queue.keys import CLAIMS, DEAD, DELAYED, READY, id_in, segment_end
from recipes.jobs.queue.search import likely_keys
from recipes.jobs.queue.status import JobState, JobStatus, StoredJob, find_job
from recipes.jobs.queue.store import QueueStore, Tries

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
    stored = await find_job(QueueStore(client, queue), job_id)
    return None if stored is None else ListedJob(stored, stored.status(await stored.store.due_ms(0)))


async def read_jobs(client: Client, queue: str, *, state: str = "", after: str = "", limit: int) -> JobPage:
    """Return up to ``limit`` jobs: all, or those in one state. ``after`` is the cursor of the previous page.

    Raises:
        ValueError: The state or the cursor is invalid.
    """
    store = QueueStore(client, queue)
    now_ms = await store.due_ms(0)
    jobs: list[ListedJob] = []
    spans = _remaining_spans(now_ms, state, after)
    claims = await client.range(store.base + CLAIMS, prefix=True, keys_only=True)
    claimed = {id_in(claim.key) for claim in claims}
    for span in spans:
        start = store.base + span.start
        end = store.base + span.end
        while start < end:
            wanted = min(BATCH_JOBS, limit - len(jobs) + 1)  # one more job shows that there is a next page
            if span.state == "running":
                batch, start = await _claimed_jobs(store, start, end, wanted, len(claimed))
            else:
                batch, start = await _unclaimed_jobs(store, start, end, wanted, claimed)
            for key, stored in batch.items():
                if len(jobs) == limit:
                    return JobPage(jobs, jobs[-1].cursor)
                cursor = f"{span.state}:{key.removeprefix(store.base)}"
                jobs.append(ListedJob(stored, stored.status(now_ms), cursor))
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


async def _unclaimed_jobs(
    store: QueueStore, start: str, end: str, wanted: int, claimed: Collection[str]
) -> tuple[dict[str, StoredJob], str]:
    """Return up to ``wanted`` jobs of a range of items, by their keys, and where the rest of the range starts."""
    page = await store.client.range(start, range_end=end, limit=wanted + len(claimed), keys_only=True)
    keys = [item.key for item in page if _ITEM.fullmatch(item.key, len(store.base)) and id_in(item.key) not in claimed]
    rest = keys[wanted] if len(keys) > wanted else _rest(page, end)
    del keys[wanted:]
    found = await _read_all(store, [*keys, *(store.tries_key(id_in(key)) for key in keys)], page.revision)
    pairs = zip(found[: len(keys)], found[len(keys) :], strict=True)
    jobs = {item.key: StoredJob(store, item, None, Tries.decode(record)) for item, record in pairs if item is not None}
    return jobs, rest


async def _claimed_jobs(
    store: QueueStore, start: str, end: str, wanted: int, claims: int
) -> tuple[dict[str, StoredJob], str]:
    """Like :func:`_unclaimed_jobs`, for a range of claims. The queue has about ``claims`` in all."""
    page = await store.client.range(start, range_end=end, limit=wanted)
    ids = [id_in(claim.key) for claim in page]
    records = [Tries.decode(record) for record in await _read_all(store, [*map(store.tries_key, ids)], page.revision)]
    heads = await _head_keys(store, claims + BATCH_JOBS, page.revision) if ids else {}
    keys = [
        heads.get(job_id) or next(iter(likely_keys(store, job_id, tries.place)), store.base)
        for job_id, tries in zip(ids, records, strict=True)
    ]
    jobs = {}
    for claim, tries, item in zip(page, records, await _read_all(store, keys, page.revision), strict=True):
        stored = await find_job(store, id_in(claim.key)) if item is None else StoredJob(store, item, claim, tries)
        if stored is not None and stored.claim is not None:
            jobs[claim.key] = stored
    return jobs, _rest(page, end)


async def _head_keys(store: QueueStore, count: int, revision: int) -> dict[str, str]:
    """Return the keys of the first items by id. Most claimed items are there, even if no record says where."""
    reads = [
        Get(store.base + segment, prefix=True, keys_only=True, limit=count, revision=revision)
        for segment in (READY, DELAYED)
    ]
    result = await store.client.txn(then=reads)
    return {id_in(item.key): item.key for index in range(len(reads)) for item in result.range(index)}


def _rest(page: RangeResult, end: str) -> str:
    return page[-1].key + "\0" if page.more else end


async def _read_all(store: QueueStore, keys: list[str], revision: int) -> list[KeyValue | None]:
    if not keys:
        return []
    result = await store.client.txn(then=[Get(key, revision=revision) for key in keys])
    return [result.range(index).first for index in range(len(keys))]
