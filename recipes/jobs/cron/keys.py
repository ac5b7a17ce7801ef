"""Key layout of cron jobs: ``<root><job>/<scheduled time>``, except where noted."""

from __future__ import annotations

RUNS = "fires/"
OPEN_RUNS = "fires.open/"
RUN_CLAIMS = "fires.claims/"

LAST_RUN = "fires.last/"
"""``<root><job>``: one key per job."""

CRON_WORKERS = "fires.workers/"
"""``<root><job>/<list>/<position>``: one key per running worker."""

SCHEDULES = "fires.schedule/"
"""Under ``<root><job>/``:

- ``changed``: when the job's schedule last changed, if it ever did;
- ``declared/<list>``: the schedule of a list of workers, for tools;
- ``triggers/<time>``: leased; a request to run the job now.
"""

_DECLARED = "declared/"

BEAT_ENTRIES = "beats/"
"""``<root><application>/<entry>``: the last run of an entry of Celery beat."""

_TIME = r"\d{4}-\d\d-\d\dT[\d:]{8}(?:\.\d{6})?Z"

CRON_PATTERNS = {
    RUNS: rf"/(?P<runs>{_TIME})",
    RUN_CLAIMS: rf"/(?P<claims>{_TIME})",
    CRON_WORKERS: r"/(?P<workers>.+)",
    SCHEDULES: rf"/{_DECLARED}(?P<declared>[^/]+)",
}
"""By root: matches what follows ``<root><job>``."""

CRON_BOOKKEEPING = rf"{RUNS}[^/]+/\d{{4}}-\d\d-\d\dT|" + f"{LAST_RUN}|{OPEN_RUNS}|{SCHEDULES}".replace(".", r"\.")
"""Matches the keys that a cron job trims or overwrites in normal operation."""


def workers_prefix(job: str, list_name: str) -> str:
    """Return the prefix of one list of a job's workers."""
    return f"{CRON_WORKERS}{job}/{list_name}/"


def declarations_prefix(job: str) -> str:
    """Return the prefix of a job's declarations."""
    return f"{SCHEDULES}{job}/{_DECLARED}"


def triggers_prefix(job: str) -> str:
    """Return the prefix of the requests to run a job now."""
    return f"{SCHEDULES}{job}/triggers/"
