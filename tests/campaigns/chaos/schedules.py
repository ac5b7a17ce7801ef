"""Stored schedules under faults: every ``Service`` process serves and edits them.

``steady`` runs every second while its arguments change, so each second must have exactly one call. ``edited`` also
changes its interval, so each second has at most one. A call is identified by its job id, since it may run repeatedly.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from itertools import cycle, pairwise
from random import Random
from typing import Any, NamedTuple

from recipes import Client, Job
from recipes.jobs.schedules.record import LATE_SECONDS_MAX
from recipes.jobs.schedules.store import ScheduleStore

TASK = "shop.scheduled"
STEADY = "steady"
EDITED = "edited"


class Call(NamedTuple):
    """One run of a scheduled call. Times are in Unix seconds."""

    schedule: str
    time: float
    job_id: str
    enqueued_at: float


def declare(svc: Any, note: Callable[[str, object], None], rng: Random) -> Callable[[], Any]:
    """Declare the task, and return a function that edits one of its schedules."""

    @svc.task(name=TASK, max_tries=1000, retry_delay=0)
    def scheduled(job: Job, edit: int) -> None:
        time = datetime.fromisoformat(job.headers["scheduled_at"])
        note("scheduled_calls", Call(job.headers["schedule"], time.timestamp(), job.id, job.enqueued_at.timestamp()))

    edits = cycle([(STEADY, 1), (EDITED, 1), (STEADY, 1), (EDITED, 2)])

    def edit() -> Any:
        name, seconds = next(edits)
        return scheduled.schedule(name, seconds, args=(rng.randrange(1000),))

    return edit


def call_counts(noted: Sequence[Sequence[Any]]) -> dict[str, int]:
    """Return how often each schedule has run. A round waits for both, so both exist at the end."""
    return {name: sum(Call(*values).schedule == name for values in noted) for name in (STEADY, EDITED)}


async def delete(kv: Client) -> list[str]:
    """Delete the schedules, and return a violation for each that was missing."""
    store = ScheduleStore(kv, TASK)
    return [f"schedule: {name} does not exist" for name in (STEADY, EDITED) if not await store.remove(name)]


def violations(noted: Sequence[Sequence[Any]]) -> Iterator[str]:
    """Yield the times that were enqueued twice or never. The queue must have drained."""
    calls = [Call(*values) for values in noted]
    job_ids: defaultdict[tuple[str, float], set[str]] = defaultdict(set)
    for call in calls:
        job_ids[call.schedule, call.time].add(call.job_id)
    for (name, time), ids in job_ids.items():
        if len(ids) > 1:
            yield f"schedule: {name} enqueued {time:.0f} as {sorted(ids)}"
    for before, after in pairwise(sorted(call for call in calls if call.schedule == STEADY)):
        was_too_late = after.enqueued_at - (after.time - 1) >= LATE_SECONDS_MAX
        if after.time - before.time > 1 and not was_too_late:
            yield f"schedule: {STEADY} enqueued nothing between {before.time:.0f} and {after.time:.0f}"
