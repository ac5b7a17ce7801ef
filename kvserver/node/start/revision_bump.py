"""The last step of a restore: before serving, the revision jumps to a reading of the clock.

A fixed bump repeats revisions, and so fencing tokens, when a second restore uses the same or an older backup. The lost
cluster's last revision is unknown, but the clock counts faster than any cluster writes, so it is always ahead. It
counts from 2025, which keeps revisions within the 14 digits that Lua 5.1 and LuaJIT print exactly.

Members restore the file independently and at different times, so they agree on one clock reading through the log: each
proposes its own, and the first entry wins.

Revisions keep those 14 digits until 2056. A restore waits while the clock shows a year before 2025, but it cannot
detect smaller errors.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from kvserver import limits
from kvserver.errors import KvError
from kvserver.node.core import log_records
from kvserver.node.core.engine import Engine
from kvserver.node.service import outcome
from kvserver.system.runtime import clock_problem

log = logging.getLogger(__name__)

LONG_REVISION_MIN = 10**14
"""The first revision with 15 digits."""


def clock_revision(now: float, revision: int) -> int:
    """Return the revision that the Unix time ``now`` stands for, in a store that is at ``revision``.

    >>> clock_revision(1_800_000_000, 7), clock_revision(1_800_000_000, 1_790_000_000_000_000)
    (6431040000000, 1800000000000000)
    """
    # A revision this large comes from an earlier restore that set it to the Unix time in microseconds. Keep using that
    # scale, because the usual formula would give a lower revision.
    if revision >= LONG_REVISION_MIN:
        return int(now * 1_000_000)
    return int((now - limits.WALL_CLOCK_SECONDS_MIN) * limits.RESTORE_REVISIONS_PER_SECOND)


def bump_target(now: float, revision: int) -> int:
    """Return the revision to jump to, for a store that is at ``revision`` but may have lost later writes."""
    by_clock = clock_revision(now, revision)
    if by_clock > revision:
        return by_clock
    log.warning("the store's revision is ahead of this clock, so a second restore or force can repeat fencing tokens")
    return revision + limits.RESTORE_BUMP_REVISIONS


async def bump_revision(engine: Engine, wall_clock: Callable[[], float] = time.time) -> None:
    """Return when no bump is pending or the member has stopped; waits while the clock is clearly wrong."""
    logged = ""
    while engine.machine.is_bump_pending and not engine.is_stopped:
        now = wall_clock()
        problem = clock_problem(now) or await _propose(engine, bump_target(now, engine.machine.store.revision))
        if problem:
            if problem != logged:
                log.warning("the restore is not finished: %s", problem)
            logged = problem
            await asyncio.sleep(limits.RESTORE_RETRY_SECONDS)


async def _propose(engine: Engine, revision: int) -> str:
    """Propose the bump; return the error message, or an empty string on success."""
    try:
        await outcome(
            lambda raw, done: engine.propose(log_records.REVISION_BUMP, raw, None, done),
            log_records.encode_revision(revision),
        )
    except KvError as error:
        return error.message
    return ""
