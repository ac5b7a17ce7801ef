"""``options(at=)``: a delay that is given as a point in time."""

from __future__ import annotations

from datetime import datetime

from recipes.client.server_clock import servers_now
from recipes.jobs.queue.internals import store_of
from recipes.jobs.queue.job import DELAY_SECONDS_MAX
from recipes.jobs.queue.queue import Queue


def check_due_time(at: datetime) -> datetime:
    """Validate and return an ``at`` argument.

    Raises:
        TypeError: It is not a datetime.
        ValueError: It has no time zone.
    """
    if not isinstance(at, datetime):
        raise TypeError(f"at={at!r}: expected a datetime with a time zone; for a number of seconds, use delay=")
    if at.utcoffset() is None:
        raise ValueError(
            f"at={at.isoformat()} has no time zone: use datetime.now(UTC), at.replace(tzinfo=UTC), or at.astimezone() "
            "for local time"
        )
    return at


async def seconds_until_due(queue: Queue, at: datetime) -> float:
    """Return the delay until ``at`` on the cluster's clock, by which workers decide what is due."""
    seconds = at.timestamp() - await servers_now(store_of(queue).client)
    if seconds > DELAY_SECONDS_MAX:
        raise ValueError(f"at={at.isoformat()}: must be at most ten years from now")
    return max(0.0, seconds)
