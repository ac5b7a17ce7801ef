"""Key layout of a worker pool. Its jobs are in the queue ``<pool>``, and each worker's inbox in ``<pool>@<worker>``."""

from __future__ import annotations

from recipes.jobs.queue.keys import QUEUES

POOLS = "work/"
RESULTS = "work.results/"

WORKERS = "/workers/"
PROGRESS = "/progress/"

POOL_PATTERNS = {POOLS: rf"{WORKERS}(?P<workers>[^/]+)", RESULTS: r"/(?P<results>[^/]+)"}
"""By root: matches what follows ``<root><pool>``."""


def results_prefix(pool: str) -> str:
    """Return the prefix of a pool's results; the job id follows."""
    return f"{RESULTS}{pool}/"


def inboxes_range(pool: str) -> tuple[str, str]:
    """Return the start and the end of the key range of all inboxes of a pool. The start is their common prefix."""
    # "A" is the character after "@" in ASCII, so the range covers every key with the first prefix.
    return f"{QUEUES}{pool}@", f"{QUEUES}{pool}A"
