"""Reduces a logged txn to the writes of the branches that it takes, for a member that owes no response.

Unpacking a txn costs as much as executing it, and most of a recipe's txn never runs: a claim carries a fallback branch
for each job that another worker may have taken. So the compares are evaluated on the message, and only the chosen
writes are unpacked. ``txn_execution`` then checks and runs them like any others.

A pruned txn must fail whenever the whole txn does, or the members would diverge. So it keeps the reads that name a
revision, and the checks that cover all branches (permissions and the NOSPACE alarm) never get a pruned txn. A txn that
was unpacked for them, or whose compares need several steps, is reduced by ``Txn.drop_reads`` instead.
"""

from __future__ import annotations

from kvserver.limits import APPLY_KEYS_AT_ONCE, RANGE_KEYS_PER_OPERATION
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
    operations = pruner.cost - pruner.keys
    return Txn.of_path(pruner.path, operations + pruner.keys // RANGE_KEYS_PER_OPERATION)


class _Pruner:
    """Collects the operations on a txn's path that can write, or that can make it fail.

    Attributes:
        cost: The number of compares, operations and keys that were visited.
        keys: How many of those are keys of compared ranges, which take less time than operations.
    """

    __slots__ = ("_store", "cost", "keys", "path")

    def __init__(self, store: Store) -> None:
        self._store = store
        self.cost = 0
        self.keys = 0
        self.path: list[RequestOp] = []

    def follow(self, request: TxnRequest) -> None:
        """Evaluate a txn's compares, and add the chosen branch to the path."""
        store = self._store
        branch = request.success
        compares = request.compare
        self._spend(len(compares))
        may_have_effect = False
        for compare in compares[:]:
            if compare.range_end:
                may_have_effect = may_have_effect or self._may_have_effect(request)
                if not may_have_effect:
                    # Skip a txn that has no effect, because its range compare can be costly. For example, joining a
                    # lock's wait queue compares the whole queue, only to choose what to read.
                    return
                keys = store.estimate(compare.key, compare.range_end)
                self.keys += keys
                self._spend(keys)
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
