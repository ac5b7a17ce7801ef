"""The campaign's check of ``svc.limit`` and ``put(if_absent=True)``.

The ``Service`` processes all use the same key, which changes every few seconds. Windows and TTLs outlast the use of a
key by far, so a key has one window, and no checker reads a clock.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

CALLS = 3
KEY_SECONDS = 4
KEEP_SECONDS = 600

CREATED = "created/"
"""The prefix of the keys that the processes compete to create."""

PATTERNS = ("limits.windows/", CREATED)
"""What the proxy aims at."""

BEGAN = "began"
ALLOWED = "allowed"
REJECTED = "rejected"
WON = "won"
"""What a process notes about a key: a call of ``allow`` and its two results, and a successful create."""

Event = Sequence[str]
"""One of those, and the key."""


def current_key() -> str:
    """Return the key that all processes use now."""
    return str(int(time.time() // KEY_SECONDS))


async def compete(worker: Any) -> None:
    """Make one call of each kind in an async service."""
    key = current_key()
    worker.note("limit_events", [BEGAN, key])
    is_allowed = await worker.svc.limit("calls", CALLS, per=KEEP_SECONDS).allow(key)
    worker.note("limit_events", [ALLOWED if is_allowed else REJECTED, key])
    if await worker.svc.client.put(CREATED + key, "1", ttl=KEEP_SECONDS, if_absent=True):
        worker.note("limit_events", [WON, key])


def compete_blocking(worker: Any) -> None:
    """Like :func:`compete`."""
    key = current_key()
    worker.note("limit_events", [BEGAN, key])
    is_allowed = worker.svc.limit("calls", CALLS, per=KEEP_SECONDS).allow(key)
    worker.note("limit_events", [ALLOWED if is_allowed else REJECTED, key])
    if worker.svc.client.put(CREATED + key, "1", ttl=KEEP_SECONDS, if_absent=True):
        worker.note("limit_events", [WON, key])


def violations(events: Sequence[Event], late_requests: int) -> Iterator[str]:
    """Yield what is wrong with the events.

    A call without a result, as in a killed process, may have been counted. A request that the proxy delivered after its
    retry may have been counted twice, so each of those explains one missing call in the whole campaign.
    """
    by_key: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for kind, key in events:
        by_key[key][kind] += 1
    missing = 0
    for key, seen in by_key.items():
        if seen[ALLOWED] > CALLS:
            yield f"limit: key {key} was allowed {seen[ALLOWED]} calls instead of {CALLS}"
        if seen[WON] > 1:
            yield f"if_absent: key {key} was created {seen[WON]} times"
        if seen[REJECTED]:
            missing += max(0, CALLS - (seen[BEGAN] - seen[REJECTED]))
    if missing > late_requests:
        yield f"limit: {missing} calls were rejected although their window had room"
    for kind in {ALLOWED, REJECTED, WON} - {kind for kind, _ in events}:
        yield f"too little work: no key was {kind}"
