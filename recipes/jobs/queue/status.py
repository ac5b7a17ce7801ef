"""The state of a job by its id, and a queue's counts by state.

Item keys sort in delivery order, so an id alone is not a key. A generated id encodes the item's first key, and the
attempt record names any other. Only an item whose record an earlier release wrote, or that has a custom id and no
headers, is searched for. A full store may keep a failed item without a record; it is not found until its next attempt.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Literal, TypeAlias

from recipes._base.arguments import plain_name
from recipes._core.metadata import to_datetime
from recipes.client.txn import Compare, CreateRevision, Delete, Get
from recipes.client.types import KeyValue
from recipes.errors import CompactedError
from recipes.jobs.queue.job import QueueItem
from recipes.jobs.queue.keys import CLAIMS, DEAD, DELAYED, READY, id_in, segment_end
from recipes.jobs.queue.search import Search, find_key
from recipes.jobs.queue.store import Origin, QueueStore, Tries

JobState: TypeAlias = Literal["queued", "delayed", "running", "dead"]

_PARKED = b"parked"
"""The value of a claim that no worker holds; see :mod:`recipes.jobs.queue.job`."""


@dataclass(frozen=True, slots=True)
class JobStatus:
    """The state of an unfinished or dead-lettered call.

    Attributes:
        id: The job id.
        state: ``"queued"``, ``"delayed"`` (also for a retry that waits), ``"running"`` (also if a worker has prefetched
            it) or ``"dead"``.
        attempt: The number of attempts so far, including one that is running.
        error: The last error, or empty.
        traceback: The traceback of the last attempt, or empty: while the call runs, or if the store had no room for it.
        worker: The host and process id of the worker that runs the call, or empty.
        due_at: When a delayed call may run, or None.
        enqueued_at: When the call was enqueued, or None if that is unknown.
    """

    id: str
    state: JobState
    attempt: int
    error: str
    traceback: str
    worker: str
    due_at: datetime | None
    enqueued_at: datetime | None


@dataclass(frozen=True, slots=True)
class TaskStats:
    """The number of a task's calls in each state of :class:`JobStatus`. The states do not overlap.

    Attributes:
        queued: Calls that are due and wait for a worker.
        delayed: Calls and retries that are not due yet.
        running: Calls that workers run or have prefetched.
        dead: Dead letters.
    """

    queued: int
    delayed: int
    running: int
    dead: int


@dataclass(frozen=True, slots=True)
class StoredJob:
    """The keys of a job at one revision.

    Attributes:
        store: Its queue.
        item: The key with its payload.
        claim: Its claim, if it has one.
        tries: Its attempt record.
    """

    store: QueueStore
    item: KeyValue
    claim: KeyValue | None
    tries: Tries

    @property
    def id(self) -> str:
        """The job id."""
        return id_in(self.item.key)

    @property
    def is_dead(self) -> bool:
        """Whether it is a dead letter."""
        return self.item.key.startswith(self.store.base + DEAD)

    @property
    def is_running(self) -> bool:
        """Whether a worker holds it."""
        return not self.is_dead and self.claim is not None and self.claim.value != _PARKED

    @property
    def due_ms(self) -> int:
        """When it is or was due, or 0 if it has no delay."""
        place = None if self.is_dead else self.store.place(self.item.key, 0)
        return 0 if place is None or place.undelayed else place.position

    def to_item(self) -> QueueItem:
        """Return its payload, priority and headers."""
        segments = self.item.key.removeprefix(self.store.base).split("/")
        priority = segments[2] if self.item.key.startswith(self.store.base + DELAYED) else segments[1]
        return QueueItem._of(self.id, self.item.value, int(priority), self.tries)

    def unchanged(self) -> list[Compare]:
        """Return the conditions that it is in the same place, and has the same claim or none."""
        token = 0 if self.claim is None else self.claim.create_revision
        return [
            CreateRevision(self.item.key) == self.item.create_revision,
            CreateRevision(self.store.claim_key(self.id)) == token,
        ]

    def removal(self) -> list[Delete]:
        """Return the deletions of its keys."""
        return [Delete(key) for key in (self.item.key, self.store.tries_key(self.id), self.store.claim_key(self.id))]

    def status(self, now_ms: int) -> JobStatus:
        """Return its status at a time on the cluster's clock."""
        state = self._state(now_ms)
        tries = self.tries
        attempt = tries.count
        worker = ""
        if self.claim is not None and state == "running":
            worker = self.claim.value.decode(errors="replace").rpartition(" ")[0]  # without the claim's random suffix
            is_counted = tries.running and tries.count > 0  # a worker counts some attempts after the claim
            attempt += not is_counted
        traceback = "" if state == "running" else tries.traceback
        due_at = to_datetime(self.due_ms) if state == "delayed" and self.due_ms > now_ms else None
        return JobStatus(self.id, state, attempt, tries.error, traceback, worker, due_at, self.to_item().enqueued_at)

    def _state(self, now_ms: int) -> JobState:
        if self.is_dead:
            return "dead"
        if self.is_running:
            return "running"
        is_parked = self.claim is not None
        return "delayed" if is_parked or self.due_ms > now_ms else "queued"


def likely_keys(store: QueueStore, job_id: str, place: str) -> list[str]:
    """Return the keys that a job's item may have, given the place in its record. The likeliest comes first."""
    keys = [f"{store.base}{place}{job_id}"] if place else []
    origin = Origin.of(job_id) or Origin.of(job_id.rpartition("-")[0])  # an item of a batch
    if origin is not None:
        keys += [store.origin_key(origin, job_id), store.dead_key(origin.priority, job_id)]
    return keys


async def find_job(store: QueueStore, job_id: str, place: str = "") -> StoredJob | None:
    """Return a job, or None if it is finished or unknown. Knowing the ``place`` in its record saves a request."""
    plain_name("job", job_id)
    while True:
        keys = [store.tries_key(job_id), store.claim_key(job_id), *likely_keys(store, job_id, place)]
        result = await store.client.txn(then=[Get(key) for key in keys])
        record, claim, *items = (result.range(index).first for index in range(len(keys)))
        tries = Tries.decode(record)
        item = next((item for item in items if item is not None), None)
        if item is None and record is not None:
            if tries.place and tries.place != place:
                place = tries.place
                continue
            try:
                item = await _search(store, job_id, tries, result.revision)
            except CompactedError:
                continue
        return None if item is None else StoredJob(store, item, claim, tries)


async def _search(store: QueueStore, job_id: str, tries: Tries, revision: int) -> KeyValue | None:
    """Return an item whose record does not say where it is."""
    search = Search(store, job_id, revision)
    await search.begin()
    place = None if tries.dead_at else await search.place()
    dead = Get(store.base + DEAD, range_end=segment_end(store.base + DEAD), revision=revision)
    found = place or await find_key(store.client, dead, job_id)
    return None if found is None else (await store.client.range(found.key, revision=revision)).first


async def read_status(store: QueueStore, job_id: str) -> JobStatus | None:
    """Return the status of a job, or None if it is finished or unknown."""
    job = await find_job(store, job_id)
    return None if job is None else job.status(await store.due_ms(0))


async def read_stats(store: QueueStore) -> TaskStats:
    """Count the jobs in each state. Claimed items stay in place, and were due when they were claimed."""
    not_due = store.delayed_key(await store.due_ms(0) + 1, 0, "")
    reads = [Get(store.base + segment, prefix=True, count_only=True) for segment in (READY, DELAYED, CLAIMS, DEAD)]
    reads.append(Get(not_due, range_end=segment_end(store.base + DELAYED), count_only=True))
    result = await store.client.txn(then=reads)
    ready, delayed, running, dead, later = (result.range(index).count for index in range(len(reads)))
    waiting = max(0, ready + delayed - running)
    later = min(later, waiting)  # a worker's clock may be slightly ahead
    return TaskStats(queued=waiting - later, delayed=later, running=running, dead=dead)
