"""Decides whether a cron job has a worker, when it runs next, and how long a missing worker raises an alert. No I/O.

Listings, alerts and metrics all use this module. The keys of a job that was removed from the code look like those of a
job whose workers have died. Only the service's other workers can show the difference
(:mod:`recipes.ctl.inventory.roster`). So both cases raise an alert once a run is overdue, but only for
:data:`ALERT_SECONDS`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime

from recipes.jobs.cron.job_declaration import ITERATORS, JobDeclaration
from recipes.jobs.cron.schedule import from_timestamp, parse_schedule

ALERT_SECONDS = 86_400.0
"""How long a job or a stored schedule alerts after the first time that no worker has served."""

ACTIVE = "active"
NO_WORKER = "no worker"
REMOVED = "removed"
OVERDUE = "overdue"
INVALID = "invalid"
UNKNOWN = "unknown"
"""States of a job or a stored schedule. A job without a declaration or a listed worker is unknown."""


@dataclass(frozen=True, slots=True)
class JobState:
    """What the keys of a job show about its workers.

    Attributes:
        state: ``active``, ``no worker`` or ``unknown``.
        declaration: That of the newest release with a worker; without workers, the last one.
        next_time: The next scheduled time, if the job is active and its schedule is known.
        overdue_since: The first scheduled time that has passed without any worker, in Unix seconds.
    """

    state: str
    declaration: JobDeclaration | None = None
    next_time: datetime | None = None
    overdue_since: float | None = None


def job_state(
    declarations: Mapping[str, str], worker_lists: Collection[str], last_time: float | None, now: float
) -> JobState:
    """Return the state of a job.

    Args:
        declarations: The job's stored declarations, by the name of the worker list that each belongs to.
        worker_lists: The names of the worker lists that have a live worker. A list may have no declaration.
        last_time: The latest scheduled time that has a record, in Unix seconds.
        now: The current Unix time.
    """
    decoded = {
        name: declaration
        for name, text in declarations.items()
        if (declaration := JobDeclaration.decode(text)) is not None and (name in worker_lists or not worker_lists)
    }
    if not decoded:
        return JobState(ACTIVE if worker_lists else UNKNOWN)
    name = max(decoded, key=lambda name: decoded[name].since)
    declaration = decoded[name]
    try:
        times = parse_schedule(declaration.schedule, declaration.zone)
        next_time = times.next(from_timestamp(now))
        expected = times.next(from_timestamp(max(declaration.since, last_time or 0))).timestamp()
    except (ValueError, OverflowError, OSError):
        # Return the state without a next run time. The schedule cannot be evaluated if the job's time zone has no name,
        # or if this machine does not know that zone.
        return JobState(ACTIVE if worker_lists or name == ITERATORS else NO_WORKER, declaration)
    is_overdue = expected + declaration.late < now
    # A process that iterates over the job is not listed as a worker. So assume that such a process is alive, unless a
    # run is overdue.
    has_live_iterator = name == ITERATORS and not is_overdue
    if worker_lists or has_live_iterator:
        return JobState(ACTIVE, declaration, next_time)
    return JobState(NO_WORKER, declaration, overdue_since=expected if is_overdue else None)
