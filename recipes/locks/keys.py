"""Key layout of locks, elections and semaphores.

They have no common prefix: a contender's key is ``<name>/<lease in hex>-<random>``, for any name. Read-write locks and
semaphores insert a segment after the name. The permit of a service's lock ends in ``-of-<limit>``, and the key of an
election's candidate in ``-elect``.
"""

from __future__ import annotations

import re

from recipes.client.key_ranges import to_bytes

READERS = "read"
WRITERS = "write"
PERMITS = "permits"

SIZE = "size"
"""The key under a name that stores its agreed number of permits or members."""

CANDIDATE_SUFFIX = "-elect"
"""The suffix of an election candidate's key. It tells tools that the contender ignores the keys of nested names."""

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


def queue_of(key: bytes, lease: int) -> bytes | None:
    """Return the lock name in a contender's key, or None for any other leased key.

    >>> queue_of(b"jobs/nightly/1f2e-a9", 0x1F2E), queue_of(b"services/web/1", 0x1F2E)
    (b'jobs/nightly', None)
    """
    name, slash, last = key.rpartition(b"/")
    return name if slash and last.partition(b"-")[0] == b"%x" % lease else None


def is_candidate(prefix: bytes, key: bytes, lease: int) -> bool:
    """Return whether a key under an election's prefix is a candidate, and not data or a nested election's key.

    >>> is_candidate(b"regions/", b"regions/1f2e", 0x1F2E), is_candidate(b"regions/", b"regions/eu/1f2e", 0x1F2E)
    (True, False)
    """
    return bool(lease) and b"/" not in key[len(prefix) :]


def mutex_range(prefix: bytes) -> tuple[bytes, bytes]:
    """Return a range that has all keys of a mutex, which continue with a hex digit, and none of its name's permits."""
    return prefix + b"0", prefix + b"g"


def limit_suffix(limit: int) -> str:
    """Return the end of a permit's key, from which tools learn whether it is held."""
    return f"-of-{limit}"


def limit_in(key: str) -> int | None:
    """Return the limit in a permit's key, or None if the semaphore's stored size applies.

    >>> limit_in("api/permits/1f2e-a9" + limit_suffix(3)), limit_in("api/permits/1f2e-19")
    (3, None)
    """
    found = re.search(r"-of-([0-9]{1,9})\Z", key)
    return None if found is None else int(found[1])
