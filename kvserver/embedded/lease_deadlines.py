"""Lets leases age while an embedded server is not running because it has no users.

A restart gives a lease its TTL again, because its holder could not renew it. But an embedded server restarts for each
occasional script, so an expiring key, or the lock of a killed process, would never expire. A server that exits unused
has kept no holder from renewing, so it leaves the wall-clock deadline of each lease to the next server.

The deadlines are valid only for the next Raft term: any other server in between may have renewed the leases. The file
is not synced, because without it leases only last longer.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import time

from kvserver import limits
from kvserver.node.core.engine import Engine

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.01


def save_deadlines(engine: Engine, path: str) -> None:
    """Record when each lease expires. The engine must have stopped, so that no renewal follows."""
    offset = time.time() - time.monotonic()
    leases = engine.machine.lessor.all()
    deadlines = [(lease.lease_id, lease.expiry + offset) for lease in leases if lease.expiry is not None]
    if not deadlines:
        return
    try:
        with open(path, "w", encoding="ascii") as file:
            json.dump({"term": engine.raft.term, "deadlines": deadlines}, file)
    except OSError as error:
        log.info("cannot save the lease deadlines", extra={"error": str(error)})


async def restore_deadlines(engine: Engine, path: str) -> None:
    """Shorten the leases to their recorded deadlines, and wait until the overdue ones are revoked."""
    lessor = engine.machine.lessor
    now = time.time()
    offset = now - time.monotonic()
    overdue = []
    for lease_id, deadline in _take_deadlines(path, engine.raft.term - 1):
        lessor.shorten(lease_id, deadline - offset)
        if deadline <= now:
            overdue.append(lease_id)
    give_up_at = time.monotonic() + limits.EMBEDDED_EXPIRY_SECONDS_MAX
    while any(map(lessor.exists, overdue)) and time.monotonic() < give_up_at:  # noqa: ASYNC110, a tick revokes them
        await asyncio.sleep(_POLL_SECONDS)


def _take_deadlines(path: str, term: int) -> list[tuple[int, float]]:
    """Delete the file, and return its deadlines if they were saved in this term."""
    try:
        with open(path, "rb") as file:
            data = file.read()
    except FileNotFoundError:
        return []
    os.unlink(path)
    try:
        saved = json.loads(data)
    except ValueError:
        log.info("ignoring incomplete lease deadlines")
        return []
    return saved["deadlines"] if saved["term"] == term else []
