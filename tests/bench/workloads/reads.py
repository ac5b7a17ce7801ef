"""The latency of reading a few keys of a large prefix at a past revision, as each later page of a list does."""

from __future__ import annotations

import statistics
import time

from recipes.sync import Client
from tests.bench.case import SMALL_VALUE_BYTES, fill
from tests.bench.load import LoadError
from tests.bench.servers import BenchServer

KEYS = 100_000
FOLDER = "key-"
CALLS = 15

NEWEST = f"first 10 of {KEYS:,} keys"
PAST = f"{NEWEST}, a revision ago"
DELETED = f"a folder of {KEYS:,} deleted keys, a revision ago"
READS = (NEWEST, PAST, DELETED)


def measure(server: BenchServer, keys: int = KEYS) -> dict[str, float]:
    """Return the median milliseconds of each read on a fresh server.

    Raises:
        LoadError: a response is wrong.
    """

    def milliseconds(revision: int, count: int) -> float:
        times = []
        for _ in range(CALLS):
            began = time.perf_counter()
            found = kv.range(FOLDER, prefix=True, limit=10, revision=revision)
            times.append(time.perf_counter() - began)
            if (len(found), found.count) != (min(10, count), count):
                raise LoadError(f"{len(found)} of {found.count} keys at revision {revision}, where there were {count}")
        return 1000 * statistics.median(times)

    def a_revision_ago(count: int) -> float:
        revision = server.revision()
        kv.put(FOLDER + "new", "")
        return milliseconds(revision, count)

    fill(server, keys, SMALL_VALUE_BYTES)
    keys = server.count()
    with Client(server.endpoint, timeout=60) as kv:
        figures = {NEWEST: milliseconds(0, keys), PAST: a_revision_ago(keys)}
        kv.delete(FOLDER, prefix=True)
        return {**figures, DELETED: a_revision_ago(0)}
