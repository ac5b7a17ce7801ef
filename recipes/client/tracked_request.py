"""Reports a request's puts to the users of a shared lease; see :mod:`recipes.client.tracked_lease_id`."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from typing import Self

from recipes._runtime.serialization import Storable, to_value
from recipes.client.key_ranges import to_bytes
from recipes.client.tracked_lease_id import PendingPut, PendingPuts, TrackedLeaseId
from recipes.client.txn import Operation, Put, Txn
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

    def add_put(self, lease: LeaseLike, key: bytes, value: Storable) -> Storable:
        """Report the put of an absolute key, if its lease is shared. Return the value, serialized if it is."""
        lease_id = lease if isinstance(lease, int) else lease.lease_id
        if isinstance(lease_id, TrackedLeaseId):
            value = to_value(value)
            put = PendingPut(key, hash(value))
            self._puts.append((lease_id.pending, put))
            lease_id.pending.begin(self, put)
        return value

    def add_txn(self, txn: Txn, namespace: bytes) -> Txn:
        """Report the puts of both branches, at any depth. Return the txn to send, with their values serialized."""
        then = self._add_branch(txn.then, namespace)
        otherwise = self._add_branch(txn.otherwise, namespace)
        if then is txn.then and otherwise is txn.otherwise:
            return txn
        # Copy the txn instead of constructing one, because a subclass may have more state and another constructor.
        changed = copy(txn)
        Txn.__init__(changed, txn.when, then, otherwise)
        return changed

    def _add_branch(self, branch: Sequence[Operation], namespace: bytes) -> Sequence[Operation]:
        # Leave a branch of the wrong type alone, because encoding the txn reports that error.
        if not isinstance(branch, (list, tuple)):
            return branch
        changed: dict[int, Operation] = {}
        for index, operation in enumerate(branch):
            if isinstance(operation, Txn):
                if (nested := self.add_txn(operation, namespace)) is not operation:
                    changed[index] = nested
            elif isinstance(operation, Put) and operation.lease is not None:
                value = self.add_put(operation.lease, namespace + to_bytes(operation.key), operation.value)
                if value is not operation.value:
                    changed[index] = replace(operation, value=value)
        return [changed.get(index, operation) for index, operation in enumerate(branch)] if changed else branch

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        for pending, put in self._puts:
            is_rejected = isinstance(error, ClientError) and not isinstance(error, OutcomeUnknownError)
            pending.end(self, put, is_answered=error is None or is_rejected)
