"""Reports a request's puts to the users of a shared lease; see :mod:`recipes.client.tracked_lease_id`."""

from __future__ import annotations

from typing import Self

from recipes._base.serialization import Storable, to_value
from recipes.client.key_ranges import to_bytes
from recipes.client.tracked_lease_id import PendingPut, PendingPuts, TrackedLeaseId
from recipes.client.txn import Put, Txn
from recipes.client.types import LeaseLike
from recipes.errors import ClientError, OutcomeUnknownError


class TrackedRequest:
    """A context manager around one request. Hot: every txn has one.

    Add the puts before they are encoded. A user that leaves the lease meanwhile, on another thread, then either finds
    them pending or has already invalidated the ID that they get.
    """

    __slots__ = ("_puts",)

    def __init__(self) -> None:
        self._puts: list[tuple[PendingPuts, PendingPut]] = []

    def add_put(self, lease: LeaseLike, key: bytes, value: Storable) -> None:
        """Report the put of an absolute key, if its lease is shared."""
        lease_id = lease if isinstance(lease, int) else lease.lease_id
        if isinstance(lease_id, TrackedLeaseId):
            put = PendingPut(key, hash(to_value(value)))
            self._puts.append((lease_id.pending, put))
            lease_id.pending.begin(self, put)

    def add_txn(self, txn: Txn, namespace: bytes) -> None:
        """Report the puts of both branches, at any depth."""
        for branch in (txn.then, txn.otherwise):
            if not isinstance(branch, (list, tuple)):  # encoding reports a wrong type
                continue
            for operation in branch:
                if isinstance(operation, Txn):
                    self.add_txn(operation, namespace)
                elif isinstance(operation, Put) and operation.lease is not None:
                    self.add_put(operation.lease, namespace + to_bytes(operation.key), operation.value)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        for pending, put in self._puts:
            is_rejected = isinstance(error, ClientError) and not isinstance(error, OutcomeUnknownError)
            pending.end(self, put, is_answered=error is None or is_rejected)
