"""The jobs of a queue, page by page. A page takes a few requests, however long the queue is, and reads no payloads.

Each state is one or two key ranges. A cursor is the state and the last key that was read, so it stays valid while jobs
come and go. A job that changes its state between two pages may be on both, or on neither.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

from recipes.client.txn import Get
from recipes.client.types import KeyValue, RangeResult
from recipes.errors import CompactedError
from recipes.jobs.queue.keys import CLAIMS, DEAD, DELAYED, READY, id_in, is_parked, segment_end
from recipes.jobs.queue.search import likely_keys
from recipes.jobs.queue.status import JobState, JobStatus, StoredJob, find_job
from recipes.jobs.queue.store import QueueStore, Tries

STATES: tuple[JobState, ...] = ("running", "queued", "delayed", "dead")
"""The states of a job, in the order in which jobs are listed."""

BATCH_JOBS = 100
"""Jobs read per request. Each takes one of a txn's 128 operations."""

_ITEM = re.compile(rf"(?:{READY}\d+/\d+|{DELAYED}\d+/\d+|{DEAD}\d+)/[^/]+", re.ASCII)


class ListedJob(NamedTuple):
    """A job, its status at the revision at which it was read, and the cursor of the jobs after it."""

    stored: StoredJob
    status: JobStatus
    cursor: str = ""
    revision: int = 0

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


class _Batch(NamedTuple):
    """One read of jobs: the jobs by their keys, the key at which the next read starts, and the revision."""

    jobs: dict[str, StoredJob]
    rest: str
    revision: int


class _Span(NamedTuple):
    """A range of keys, relative to the queue's prefix, whose jobs have one state."""

    state: JobState
    start: str
    end: str
    has_claims: bool = False


def check_state(state: str) -> None:
    """Raise ``ValueError`` unless this is a job's state."""
    if state not in STATES:
        raise ValueError(f"unknown state {state!r}: expected one of {', '.join(STATES)}")


async def read_page(store: QueueStore, *, state: str = "", after: str = "", limit: int) -> JobPage:
    """Return up to ``limit`` jobs: all, or those in one state. ``after`` is the cursor of the previous page.

    Raises:
        ValueError: The state or the cursor is invalid.
    """
    now_ms = await store.due_ms(0)
    jobs: list[ListedJob] = []
    spans = _remaining_spans(now_ms, state, after)
    claims = await store.client.range(store.base + CLAIMS, prefix=True)
    claimed = {id_in(claim.key) for claim in claims}
    if all(not is_parked(claim) for claim in claims):
        spans = [span for span in spans if not (span.has_claims and span.state == "delayed")]
    for span in spans:
        start = store.base + span.start
        end = store.base + span.end
        while start < end:
            # Read one job more than the page holds, to find out whether there is a next page.
            wanted = min(BATCH_JOBS, limit - len(jobs) + 1)
            try:
                if span.has_claims:
                    batch, start, revision = await _claimed_jobs(store, start, end, wanted, claims, span.state)
                else:
                    batch, start, revision = await _unclaimed_jobs(store, start, end, wanted, claimed)
            except CompactedError:
                # The history was compacted between the reads of this batch, as happens on a nearly full store. Read the
                # batch again.
                continue
            for key, stored in batch.items():
                if len(jobs) == limit:
                    return JobPage(jobs, jobs[-1].cursor)
                cursor = f"{span.state}:{key.removeprefix(store.base)}"
                jobs.append(ListedJob(stored, stored.status(now_ms), cursor, revision))
    return JobPage(jobs, "")


def _remaining_spans(now_ms: int, state: str, after: str) -> list[_Span]:
    """Return the ranges that follow a cursor. Within a state, keys only grow."""
    if state:
        check_state(state)
    not_due = f"{DELAYED}{now_ms + 1:014d}"
    spans = [
        _Span("running", CLAIMS, segment_end(CLAIMS), has_claims=True),
        _Span("queued", DELAYED, not_due),
        _Span("queued", READY, segment_end(READY)),
        _Span("delayed", CLAIMS, segment_end(CLAIMS), has_claims=True),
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


async def _unclaimed_jobs(store: QueueStore, start: str, end: str, wanted: int, claimed: Collection[str]) -> _Batch:
    """Return up to ``wanted`` jobs of a range of items."""
    page = await store.client.range(start, range_end=end, limit=wanted + len(claimed), keys_only=True)
    keys = [item.key for item in page if _ITEM.fullmatch(item.key, len(store.base)) and id_in(item.key) not in claimed]
    rest = keys[wanted] if len(keys) > wanted else _rest(page, end)
    del keys[wanted:]
    records = await _records(store, map(id_in, keys), page.revision)
    items = {item.key: item for item in page}
    jobs = {key: StoredJob(store, items[key], None, tries) for key, tries in zip(keys, records, strict=True)}
    return _Batch(jobs, rest, page.revision)


async def _claimed_jobs(
    store: QueueStore, start: str, end: str, wanted: int, claims: RangeResult, state: JobState
) -> _Batch:
    """Like :func:`_unclaimed_jobs`, for a range's claims in one state. ``claims`` is a recent read of all claims."""
    others = sum(_state_of(claim) != state for claim in claims)
    page = await store.client.range(start, range_end=end, limit=wanted + others)
    found = [claim for claim in page if _state_of(claim) == state]
    rest = found[wanted].key if len(found) > wanted else _rest(page, end)
    del found[wanted:]
    ids = [id_in(claim.key) for claim in found]
    records = await _records(store, ids, page.revision)
    heads = await _head_keys(store, len(claims) + BATCH_JOBS, page.revision) if ids else {}
    keys = [
        heads.get(job_id) or next(iter(likely_keys(store, job_id, tries.place)), store.base)
        for job_id, tries in zip(ids, records, strict=True)
    ]
    items = await _read_all(store, [Get(key, keys_only=True, revision=page.revision) for key in keys])
    jobs = {}
    for claim, tries, item in zip(found, records, items, strict=True):
        stored = await find_job(store, id_in(claim.key)) if item is None else StoredJob(store, item, claim, tries)
        if stored is not None and stored.claim is not None:
            jobs[claim.key] = stored
    return _Batch(jobs, rest, page.revision)


def _state_of(claim: KeyValue) -> JobState:
    return "delayed" if is_parked(claim) else "running"


async def _head_keys(store: QueueStore, count: int, revision: int) -> dict[str, str]:
    """Map the ids of the queue's first items to their keys. Most claimed items are among these first items."""
    reads = [
        Get(store.base + segment, prefix=True, keys_only=True, limit=count, revision=revision)
        for segment in (READY, DELAYED)
    ]
    result = await store.client.txn(then=reads)
    return {id_in(item.key): item.key for index in range(len(reads)) for item in result.range(index)}


def _rest(page: RangeResult, end: str) -> str:
    return page[-1].key + "\0" if page.more else end


async def _records(store: QueueStore, ids: Iterable[str], revision: int) -> list[Tries]:
    records = await _read_all(store, [Get(store.tries_key(job_id), revision=revision) for job_id in ids])
    return [Tries.decode(record) for record in records]


async def _read_all(store: QueueStore, reads: list[Get]) -> list[KeyValue | None]:
    if not reads:
        return []
    result = await store.client.txn(then=reads)
    return [result.range(index).first for index in range(len(reads))]
