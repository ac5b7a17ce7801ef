"""Reduces a logged txn to the writes of the branches that it takes, for a member that owes no response.

Unpacking a txn costs as much as executing it, and most of a recipe's txn never runs: a claim carries a fallback branch
for each job that another worker may have taken. So the compares are evaluated on the message, and only the chosen
writes are unpacked. ``txn_execution`` then checks and runs them like any others.
"""

from __future__ import annotations

from kvserver.limits import APPLY_KEYS_AT_ONCE
from kvserver.mvcc.store import Store
from kvserver.mvcc.txn import Txn
from kvserver.mvcc.txn_execution import compare_holds
from kvserver.proto.rpc_pb2 import RequestOp, TxnRequest

_which_oneof = RequestOp.WhichOneof


class _TooLargeError(Exception):
    """The txn needs more than one step."""


def prune(store: Store, request: TxnRequest) -> Txn | None:
    """Return an unconditional txn with the same effect on the store's current state, or None if that takes too long."""
    pruner = _Pruner(store)
    try:
        pruner.follow(request)
    except _TooLargeError:
        return None
    return Txn.of_path(pruner.path, pruner.cost)


class _Pruner:
    """Collects the operations on a txn's path that can write, or that can make it fail.

    Attributes:
        cost: The number of compares, operations and keys that were visited.
    """

    __slots__ = ("_store", "cost", "path")

    def __init__(self, store: Store) -> None:
        self._store = store
        self.cost = 0
        self.path: list[RequestOp] = []

    def follow(self, request: TxnRequest) -> None:
        """Evaluate a txn's compares, and add the chosen branch to the path."""
        store = self._store
        branch = request.success
        compares = request.compare
        self._spend(len(compares))
        for compare in compares[:]:
            if compare.range_end:
                if not self._may_have_effect(request):
                    return  # Joining a wait queue compares the whole queue, only to choose what to read.
                self._spend(store.estimate(compare.key, compare.range_end))
            if not compare_holds(store, compare, store.revision):
                branch = request.failure
                break
        self._spend(len(branch))
        for operation in branch[:]:
            kind = _which_oneof(operation, "request")
            if kind == "request_txn":
                self.follow(operation.request_txn)
            elif kind != "request_range" or operation.request_range.revision:
                self.path.append(operation)

    def _may_have_effect(self, request: TxnRequest) -> bool:
        """Return whether any branch writes, or reads at a revision that may not exist."""
        for branch in (request.success, request.failure):
            for operation in branch:
                self._spend(1)
                kind = _which_oneof(operation, "request")
                if kind == "request_txn":
                    if self._may_have_effect(operation.request_txn):
                        return True
                elif kind != "request_range" or operation.request_range.revision:
                    return True
        return False

    def _spend(self, cost: int) -> None:
        self.cost += cost
        if self.cost > APPLY_KEYS_AT_ONCE:
            raise _TooLargeError
