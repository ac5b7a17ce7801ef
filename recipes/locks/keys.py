"""Key layout of locks, elections and semaphores.

They have no root: a contender's key is ``<name>/<lease in hex>-<random>``, for any name. Read-write locks and
semaphores insert a segment after the name.
"""

from __future__ import annotations

from recipes.client.key_ranges import to_bytes

READERS = "read"
WRITERS = "write"
PERMITS = "permits"

SIZE = "size"
"""The key under a name that stores its agreed number of permits or members."""

CONTENDER_PATTERN = r"[0-9a-f]{10,16}(?:-[^/]*)?"
"""Matches the last segment of a contender's key. etcd's own locks have no random suffix."""

LOCK_PATTERN = rf"/(?P<contenders>(?:{READERS}/|{WRITERS}/|{PERMITS}/)?{CONTENDER_PATTERN})\Z"
"""Matches what follows the name in a contender's key."""


def queue_prefix(name: str | bytes) -> bytes:
    """Return the key prefix of all contenders for a name.

    >>> queue_prefix("jobs/nightly")
    b'jobs/nightly/'
    """
    raw = to_bytes(name)
    if not raw:
        raise ValueError("the name is empty")
    return raw + b"/"
