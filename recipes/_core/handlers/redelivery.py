"""Retry backoff and the detection of rejected bookkeeping, shared by queues, cron jobs and consumer groups."""

from __future__ import annotations

from collections.abc import Awaitable

from kvserver.errors import RequestTooLargeError
from recipes.errors import NO_SPACE_TEXT, ClientError

RETRY_FACTOR = 4
"""The factor by which the delay before the next attempt grows with each failure."""

RETRY_SECONDS_MAX = 3600.0
"""The longest delay before the next attempt."""

SHORT_ERROR_CHARS = 60
"""The length of an error message on a store that has no room for all of it."""


def retry_seconds(first: float, tries: int) -> float:
    """Return the delay after ``tries`` failed attempts.

    >>> [retry_seconds(5, tries) for tries in (1, 2, 3, 4, 9)]
    [5, 20, 80, 320, 3600.0]
    """
    factor: int = RETRY_FACTOR ** min(tries - 1, 16)
    return min(first * factor, max(first, RETRY_SECONDS_MAX))


def is_store_full(error: BaseException) -> bool:
    """Return whether the server rejected a write for lack of space."""
    return isinstance(error, ClientError) and error.message == NO_SPACE_TEXT


async def fits(write: Awaitable[object]) -> bool:
    """Await a write. Return False if it was rejected for lack of space; raise any other error."""
    try:
        await write
    except ClientError as error:
        if not is_store_full(error):
            raise
        return False
    return True


def is_too_large(error: BaseException) -> bool:
    """Return whether the server, or gRPC in front of it, rejected a request for its size."""
    return isinstance(error, ClientError) and (
        error.message == RequestTooLargeError.message or "larger than max" in error.message
    )
