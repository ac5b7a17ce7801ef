"""Key layout of stored schedules, under ``queues.schedules/<queue>/``.

- ``named/<name>``: a schedule's record (:mod:`recipes.jobs.schedules.record`);
- ``due/<time>/<name>``: empty; an index of the records by their next time, in UTC.

They are outside the queue's own prefix, so that deleting a backlog keeps the schedules.
"""

from __future__ import annotations

STORED_SCHEDULES = "queues.schedules/"

NAMED = "named/"
DUE = "due/"

SCHEDULE_PATTERNS = {
    STORED_SCHEDULES: rf"/{NAMED}(?P<schedules>[^/]+)|/{DUE}(?P<due>\d{{4}}-\d\d-\d\dT[\d:]{{8}}Z/[^/]+)"
}
"""By root: matches what follows ``<root><queue>``."""

SCHEDULE_BOOKKEEPING = STORED_SCHEDULES.replace(".", r"\.") + rf"[^/]+/(?:{NAMED}|{DUE})"
"""Matches the keys that each scheduled time overwrites or moves."""


def schedules_base(queue: str) -> str:
    """Return the prefix of all keys of a queue's schedules."""
    return f"{STORED_SCHEDULES}{queue}/"
