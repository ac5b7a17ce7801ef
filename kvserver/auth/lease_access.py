"""Checks that a user may access all keys of a lease, at a cost that does not depend on their number.

Many keys can share a lease, such as all messages that a topic receives within hours. Checking each of them on every
write would take quadratic time. So a large lease remembers which users have passed the check, and the next check covers
only the keys that were attached since. Any change that may take access away invalidates that cache.

The check of a write runs when its entry is applied. It must therefore give the same verdict and the same error as a
check of every key, whatever this member has cached.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from kvserver import errors, limits
from kvserver.auth.store import AuthStore, Identity
from kvserver.lease.lessor import Lease


@dataclass(slots=True)
class _LeaseAccess:
    """The results of a lease's earlier checks.

    Attributes:
        revocations: The value of ``AuthStore.revocations`` for which the results are valid.
        passed: For each user and value of ``write``, the value of ``Lease.attachments`` at the last check that passed.
        denied_key: The key that made the last failed check fail.
    """

    revocations: int
    passed: dict[tuple[str, bool], int] = field(default_factory=dict)
    denied_key: bytes | None = None


def check_lease(store: AuthStore, who: Identity | None, lease: Lease, *, write: bool) -> None:
    """Check that the user may read or write every key of a lease that has at least one.

    Raises:
        KvError: See :meth:`AuthStore.check_range`.
    """
    if who is None or len(lease.keys) <= limits.LEASE_KEYS_UNCACHED_MAX:
        if _first_denied(store, who, lease.keys, write) is not None:
            raise errors.PermissionDeniedError
        return
    access = lease.access
    if not isinstance(access, _LeaseAccess) or access.revocations != store.revocations:
        access = lease.access = _LeaseAccess(store.revocations)
    # A client that repeats a denied request fails here, without another scan of the keys.
    if access.denied_key is not None and access.denied_key in lease.keys:
        store.check_range(who, access.denied_key, b"", write=write)
    # Check only the keys that were attached since this user last passed the check. Always check at least one key,
    # because checking a key also rejects a caller whose identity has an outdated auth revision.
    unchecked_count = max(1, lease.attachments - access.passed.get((who.user, write), 0))
    denied_key = _first_denied(store, who, lease.newest_keys(unchecked_count), write)
    if denied_key is not None:
        access.denied_key = denied_key
        raise errors.PermissionDeniedError
    access.passed[who.user, write] = lease.attachments


def check_lease_before_format_5(store: AuthStore, who: Identity | None, lease: Lease, *, write: bool) -> None:
    """Like :func:`check_lease`, but a range from the key attached first to the one attached last permits all keys."""
    keys = list(lease.keys)
    if not _permits(store, who, keys[0], keys[-1] + b"\0", write):
        check_lease(store, who, lease, write=write)


def _first_denied(store: AuthStore, who: Identity | None, keys: Collection[bytes], write: bool) -> bytes | None:
    """Return a key that the user may not access, or None if there is none."""
    # Usually one permission covers all the keys, and then a single check is enough.
    if _permits(store, who, min(keys), max(keys) + b"\0", write):
        return None
    return next((key for key in keys if not _permits(store, who, key, b"", write)), None)


def _permits(store: AuthStore, who: Identity | None, key: bytes, range_end: bytes, write: bool) -> bool:
    try:
        store.check_range(who, key, range_end, write=write)
    except errors.PermissionDeniedError:
        return False
    return True
