"""Permission checks for KV and lease requests. Reads are checked when served, writes when applied.

A txn is checked recursively, including both branches and nested txns. The branch that is not taken must be checked too,
or the outcome would leak data that the user cannot read.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Generator, Iterable
from itertools import chain, islice

from kvserver.auth.lease_access import check_lease, check_lease_before_format_5
from kvserver.auth.store import AuthStore, Identity
from kvserver.lease import Lessor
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
            check_lease(self.store, who, lease, write=write)
        else:
            check_lease_before_format_5(self.store, who, lease, write=write)

    def all_leases(self, who: Identity | None) -> None:
        """Check that the user may list all leases."""
        if not self.store.is_root(who):
            for lease_id in self._lessor.leases():
                self._lease(who, lease_id, write=False)
