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
"""``<root><job>/changed``: when the job's schedule last changed, if it ever did."""

BEAT_ENTRIES = "beats/"
"""``<root><application>/<entry>``: the last run of an entry of Celery beat."""

_TIME = r"\d{4}-\d\d-\d\dT[\d:]{8}Z"

CRON_PATTERNS = {RUNS: rf"/(?P<runs>{_TIME})", RUN_CLAIMS: rf"/(?P<claims>{_TIME})"}
"""By root: matches what follows ``<root><job>``."""

CRON_BOOKKEEPING = rf"{RUNS}[^/]+/\d{{4}}-\d\d-\d\dT|" + f"{LAST_RUN}|{OPEN_RUNS}|{SCHEDULES}".replace(".", r"\.")
"""Matches the keys that a cron job trims or overwrites in normal operation."""
