"""When a job is due: at the time of ``options(at=)``, or after a deferral."""

from __future__ import annotations

from datetime import datetime

from recipes.client.server_clock import servers_now
from recipes.jobs.queue.job import DELAY_SECONDS_MAX
from recipes.jobs.queue.store import QueueStore
from recipes.jobs.time_zones import with_standard_zone

DEFERRAL_SECONDS_MIN = 1.0
DEFERRAL_SECONDS_MAX = 60.0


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
    return with_standard_zone(at)


async def seconds_until_due(store: QueueStore, at: datetime) -> float:
    """Return the delay until ``at`` on the cluster's clock, by which workers decide what is due."""
    seconds = at.timestamp() - await servers_now(store.client)
    if seconds > DELAY_SECONDS_MAX:
        raise ValueError(f"at={at.isoformat()}: must be at most ten years from now")
    return max(0.0, seconds)


def deferral_seconds(age_seconds: float, limit_seconds: float) -> float | None:
    """Return how long to defer a call of this age, or None if it has waited long enough.

    The age is negative if the producer's clock is ahead. The same limit applies, or the wait would have no bound.

    >>> [deferral_seconds(age, 900) for age in (0, 10, 600, 900, -5, -3600)]
    [1.0, 5.0, 60.0, None, 2.5, None]
    """
    if abs(age_seconds) >= limit_seconds:
        return None
    return min(max(abs(age_seconds) / 2, DEFERRAL_SECONDS_MIN), DEFERRAL_SECONDS_MAX)
