"""Permission checks for KV and lease requests. Reads are checked when served, writes when applied.

A txn is checked recursively, including both branches and nested txns. The branch that is not taken must be checked too,
or the outcome would leak data that the user cannot read.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Generator, Iterable
from dataclasses import dataclass, field
from itertools import chain, islice

from kvserver import errors, limits
from kvserver.auth.store import AuthStore, Identity
from kvserver.lease import Lessor
from kvserver.lease.lessor import Lease
from kvserver.mvcc.txn import SLICE_OPERATIONS, Operation, Txn
from kvserver.proto.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest


class RequestChecks:
    """Checks requests against user permissions.

    All methods raise the errors of :meth:`AuthStore.check_range`, and are no-ops while authentication is disabled.

    Args:
        store: The users and roles.
        lessor: Provides the keys attached to each lease.
        checks_every_key: Whether the cluster version has the exact check of a lease's keys. Before data format 5, a
            range from the key attached first to the one attached last could permit the others. Replicas must agree.
    """

    def __init__(self, store: AuthStore, lessor: Lessor, checks_every_key: Callable[[], bool] = lambda: True) -> None:
        self.store = store
        self._lessor = lessor
        self._checks_every_key = checks_every_key

    def range(self, who: Identity | None, request: RangeRequest) -> None:
        """Check a read."""
        self.store.check_range(who, request.key, request.range_end)

    def put(self, who: Identity | None, request: PutRequest, checked_leases: Container[int] = ()) -> None:
        """Check a put. ``prev_kv`` requires read access, and a lease requires permission to revoke it."""
        check = self.store.check_range
        check(who, request.key, b"", write=True)
        if request.lease and request.lease not in checked_leases:
            self.lease_write(who, request.lease)
        if request.prev_kv:
            check(who, request.key, b"")

    def delete_range(self, who: Identity | None, request: DeleteRangeRequest) -> None:
        """Check a delete. ``prev_kv`` requires read access."""
        check = self.store.check_range
        check(who, request.key, request.range_end, write=True)
        if request.prev_kv:
            check(who, request.key, request.range_end)

    def txn(self, who: Identity | None, txn: Txn, checked_leases: set[int] | None = None) -> None:
        """Check a txn recursively. Compares require read access. Each lease is checked once."""
        if checked_leases is None:
            checked_leases = set()
        self._compares(who, txn.compares)
        for operation in (*txn.success, *txn.failure):
            self._operation(who, operation, checked_leases)

    def txn_slices(self, who: Identity | None, txn: Txn) -> Generator[None, None, None]:
        """Like :meth:`txn`, but yield after each slice. Users and roles must not change between slices."""
        compares = iter(txn.compares)
        while some := list(islice(compares, SLICE_OPERATIONS)):
            self._compares(who, some)
            yield
        checked = 0
        for operation in chain(txn.success, txn.failure):
            size = 1 + operation.length if isinstance(operation, Txn) else 1
            if checked + size > SLICE_OPERATIONS:
                checked = 0
                yield
            checked += size
            if isinstance(operation, Txn) and size > SLICE_OPERATIONS:
                yield from self.txn_slices(who, operation)
            else:
                self._operation(who, operation, set())

    def _compares(self, who: Identity | None, compares: Iterable[Compare]) -> None:
        for compare in compares:
            self.store.check_range(who, compare.key, compare.range_end)

    def _operation(self, who: Identity | None, operation: Operation, checked_leases: set[int]) -> None:
        if isinstance(operation, RangeRequest):
            self.range(who, operation)
        elif isinstance(operation, PutRequest):
            self.put(who, operation, checked_leases)
            checked_leases.add(operation.lease)
        elif isinstance(operation, DeleteRangeRequest):
            self.delete_range(who, operation)
        elif operation is not None:
            self.txn(who, operation, checked_leases)

    def lease_write(self, who: Identity | None, lease_id: int) -> None:
        """Check that the user may renew, revoke or attach to a lease, which controls the lifetime of all its keys."""
        self._lease(who, lease_id, write=True)

    def lease_read(self, who: Identity | None, lease_id: int) -> None:
        """Check that the user may list a lease's keys."""
        self._lease(who, lease_id, write=False)

    def _lease(self, who: Identity | None, lease_id: int, *, write: bool) -> None:
        lease = self._lessor.find(lease_id)
        if lease is None or not lease.keys or self.store.is_root(who):
            return
        if self._checks_every_key():
            _check_lease(self.store, who, lease, write=write)
        else:
            check_lease_before_format_5(self.store, who, lease, write=write)

    def all_leases(self, who: Identity | None) -> None:
        """Check that the user may list all leases."""
        if not self.store.is_root(who):
            for lease_id in self._lessor.leases():
                self._lease(who, lease_id, write=False)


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


def _check_lease(store: AuthStore, who: Identity | None, lease: Lease, *, write: bool) -> None:
    """Check that the user may read or write every key of a lease that has at least one.

    Many keys can share a lease, such as all messages that a topic receives within hours. Checking each of them on every
    write would take quadratic time. So a large lease remembers which users have passed the check, and the next check
    covers only the keys that were attached since. Any change that may take access away invalidates that cache.

    The check of a write runs when its entry is applied. It must therefore give the same verdict and the same error as a
    check of every key, whatever this member has cached.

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
    """Like :func:`_check_lease`, but a range from the key attached first to the one attached last permits all keys."""
    keys = list(lease.keys)
    if not _permits(store, who, keys[0], keys[-1] + b"\0", write):
        _check_lease(store, who, lease, write=write)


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
