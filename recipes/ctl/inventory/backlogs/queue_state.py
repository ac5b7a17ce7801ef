"""Decides whether a queue is making progress, and if not, why. ``kvctl``, the console and the metrics all use this.

No I/O: :mod:`recipes.ctl.inventory.live.queue_activity` supplies the observations, from the store or from a catalog.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from recipes.ctl.inventory.backlogs.backlog import Backlog
from recipes.ctl.inventory.backlogs.queue_retries import Retries
from recipes.ctl.inventory.roster import Absence, Roster
from recipes.jobs.queue.status import QueueCounts

BUSY_SECONDS = 10.0
"""How long a job must have waited before busy slots count as the cause."""

STALLED_SECONDS = 60.0
"""An alert is raised if all slots are busy and no job has started for this long. A moving backlog raises none."""

FAILED_ATTEMPTS_MIN = 3
"""While a job runs, a queue counts as failing only after this many failed attempts, since the job may succeed."""


class Observation(NamedTuple):
    """What is known about a queue.

    Attributes:
        backlog: The counts and ages that were read from the queue's keys.
        at: The Unix time until which ``backlog`` is known to be current.
        has_consumer: Whether a consumer was seen although the keys show none, for example between two jobs.
        has_recovered: Whether a job has succeeded since the queue's recent failures began.
    """

    backlog: Backlog
    at: float
    has_consumer: bool = False
    has_recovered: bool = False


class RunningJob(NamedTuple):
    """A job that has held a slot since a revision. ``seconds`` is None if the time of that is unknown."""

    revision: int
    queue: str
    id: str
    worker: str
    seconds: float | None


class BusySlots(NamedTuple):
    """The limit for which a queue's jobs wait.

    Attributes:
        is_process_limit: Whether it is that of a whole process, and not that of the queue's handler.
        limit: Its value in one worker, or None if the consumers are no services.
        longest: The job that has held one of the slots for the longest time, if it is known.
        is_stalled: Whether no job has started in these slots for :data:`STALLED_SECONDS`.
    """

    is_process_limit: bool
    limit: int | None
    longest: RunningJob | None
    is_stalled: bool


@dataclass(frozen=True, slots=True)
class QueueState:
    """A queue's numbers, and the causes for which it stands still. A pause is in ``counts``.

    Attributes:
        counts: Its jobs by state. The delayed ones include the retries.
        retries: Its failed jobs that have attempts left, and its latest failures.
        waiting_seconds: For how long its oldest queued job has waited, or 0.
        no_worker: Set if it has queued jobs and no worker, idle or busy.
        is_failing: Whether its recent attempts have all failed.
        busy: Set if its jobs wait for a free slot.
    """

    counts: QueueCounts
    retries: Retries
    waiting_seconds: float
    no_worker: Absence | None
    is_failing: bool
    busy: BusySlots | None

    @property
    def retrying(self) -> int:
        """The jobs that wait for their next attempt."""
        return min(self.retries.waiting, self.counts.delayed)

    @property
    def scheduled(self) -> int:
        """The delayed jobs that are not retries."""
        return self.counts.delayed - self.retrying


def queue_states(queues: Mapping[str, Observation], roster: Roster) -> dict[str, QueueState]:
    """Return the states of the queues of one namespace. A process's limit makes one depend on the others."""
    return {name: _state(name, queues, roster) for name in queues}


def _state(name: str, queues: Mapping[str, Observation], roster: Roster) -> QueueState:
    seen = queues[name]
    counts = seen.backlog.items
    retries = seen.backlog.retries
    waiting_seconds = seen.backlog.waiting_seconds(seen.at)
    has_consumer = bool(counts.running or counts.idle_consumers or seen.has_consumer)
    no_worker = busy = None
    if counts.queued and not has_consumer and not roster.serving(name):
        no_worker = roster.absence("task", name)
    elif counts.pause is None and waiting_seconds >= BUSY_SECONDS:
        busy = _busy_slots(name, queues, roster)
    is_conclusive = retries.attempts >= (FAILED_ATTEMPTS_MIN if counts.running else 1)
    return QueueState(counts, retries, waiting_seconds, no_worker, is_conclusive and not seen.has_recovered, busy)


def _busy_slots(name: str, queues: Mapping[str, Observation], roster: Roster) -> BusySlots | None:
    running = queues[name].backlog.items.running
    serving = roster.serving(name)
    limited = [one for one in serving if one.process_limit is not None]
    is_process_limit = bool(limited) and running < sum(one.limit or 0 for one in serving)
    if is_process_limit:
        limit = limited[0].process_limit
        sharing = sorted(limited[0].queues & queues.keys())
    elif running:
        limit = serving[0].limit if serving else None
        sharing = [name]
    else:
        return None
    jobs = sorted(job for queue in sharing for job in _running_jobs(queue, queues[queue]))
    # No job is running, so other kinds of handlers must be holding the slots.
    if not jobs:
        return BusySlots(is_process_limit, limit, None, is_stalled=False)
    return BusySlots(is_process_limit, limit, jobs[0], is_stalled=(jobs[-1].seconds or 0) >= STALLED_SECONDS)


def _running_jobs(name: str, seen: Observation) -> list[RunningJob]:
    return [
        RunningJob(claim.revision, name, claim.item, claim.owner, seen.backlog.age(claim.revision, seen.at))
        for claim in seen.backlog.claims
    ]
