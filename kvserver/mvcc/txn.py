"""Txns as they are asked for: requests taken apart, and what can be checked of them without looking at the store.

The checks hold for both branches, whatever the compares will say: sizes, keys, and no key written twice. The rest, and
running, is in ``execution``.
"""

from __future__ import annotations

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable
from typing import TypeAlias

from kvserver import errors
from kvserver.limits import APPLY_KEYS_AT_ONCE, TXN_BYTES_AT_ONCE
from kvserver.mvcc.requests import (
    check_delete_range,
    check_put,
    check_range,
)
from kvserver.proto.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest


class Txn:
    """A TxnRequest taken apart, once for all that look at it: walking protobuf's lists costs more than what is done.

    Hot: one is made for each txn (benchmark ``txn``).

    Attributes:
        compares: the request's compares.
        success: the requests of that branch, nested txns taken apart too; None for an operation that holds none.
        failure: the same of the other branch.
        is_nested: whether a branch holds another txn.
        is_read_only: whether no branch writes; such a txn needs no place in the log.
        is_too_long: whether a list is longer than it may be; then all lists are empty.
        ranges: the compares and requests that look at or delete more than one key, on all branches.
        length: how many compares and requests are carried out at most.
    """

    __slots__ = ("compares", "failure", "is_nested", "is_read_only", "is_too_long", "length", "ranges", "success")

    def __init__(self, request: TxnRequest, operations_max: int = sys.maxsize) -> None:
        """Take a request apart.

        Args:
            request: the request.
            operations_max: how long a list may be; a nested txn has what its parent's longest list left. An entry of
                the log was checked before it came there.
        """
        compares, success, failure = request.compare, request.success, request.failure
        count, successes, failures = len(compares), len(success), len(failure)
        longest = successes if successes > failures else failures
        self.length = count + longest
        left = operations_max - (count if count > longest else longest)
        self.is_nested = False
        self.is_read_only = True
        self.ranges: list[RangeRequest | DeleteRangeRequest | Compare] = []
        self.is_too_long = left < 0
        if self.is_too_long:
            self.compares, self.success, self.failure = [], [], []
        else:
            # A slice is a list; iterating over the field itself costs three times as much.
            self.compares = compares[:] if count else []
            for compare in self.compares:
                if compare.range_end:
                    self.ranges.append(compare)
            self.success = self._requests(success[:], left) if successes else []
            self.failure = self._requests(failure[:], left) if failures else []

    @classmethod
    def parse(cls, message: bytes, operations_max: int = sys.maxsize) -> Txn:
        """Take apart a serialized TxnRequest.

        Raises:
            DecodeError: it is none.
        """
        return cls(TxnRequest.FromString(message), operations_max)

    @property
    def is_long(self) -> bool:
        """Whether a look at every operation would take too long for one step."""
        return self.length > APPLY_KEYS_AT_ONCE

    def _requests(self, operations: list[RequestOp], operations_max: int) -> list[Operation]:
        requests: list[Operation] = []
        for operation in operations:
            kind = operation.WhichOneof("request")
            if kind == "request_put":
                requests.append(operation.request_put)
                self.is_read_only = False
            elif kind == "request_range":
                ranged = operation.request_range
                requests.append(ranged)
                if ranged.range_end:
                    self.ranges.append(ranged)
            elif kind == "request_delete_range":
                deletion = operation.request_delete_range
                requests.append(deletion)
                if deletion.range_end:
                    self.ranges.append(deletion)
                self.is_read_only = False
            elif kind == "request_txn":
                requests.append(self._with_nested(Txn(operation.request_txn, operations_max)))
            else:
                requests.append(None)
        return requests

    def _with_nested(self, nested: Txn) -> Txn:
        """Note what a txn that is nested in this one says of it; return that txn."""
        self.ranges += nested.ranges
        self.length += nested.length
        self.is_nested = True
        self.is_read_only = self.is_read_only and nested.is_read_only
        return nested

    @classmethod
    def slices(cls, request: TxnRequest) -> Generator[None, None, Txn]:
        """Take a request of the log apart, a slice a step."""
        txn = cls(TxnRequest())
        txn.length = len(request.compare) + max(len(request.success), len(request.failure))
        for start in range(0, len(request.compare), SLICE_OPERATIONS):
            compares = request.compare[start : start + SLICE_OPERATIONS]
            txn.compares += compares
            txn.ranges += [compare for compare in compares if compare.range_end]
            yield
        for operations, requests in ((request.success, txn.success), (request.failure, txn.failure)):
            for start in range(0, len(operations), SLICE_OPERATIONS):
                some = operations[start : start + SLICE_OPERATIONS]
                if any(map(_is_nested, some)):
                    for operation in some:
                        if _is_nested(operation):
                            requests.append(txn._with_nested((yield from cls.slices(operation.request_txn))))
                        else:
                            requests += txn._requests([operation], sys.maxsize)
                else:
                    requests += txn._requests(some, sys.maxsize)
                yield
        return txn


Operation: TypeAlias = PutRequest | RangeRequest | DeleteRangeRequest | Txn | None

SLICE_OPERATIONS = 100
"""Operations of a txn that one step looks at, or carries out."""


def _is_nested(operation: RequestOp) -> bool:
    return operation.HasField("request_txn")


def is_long(request: TxnRequest, size: int) -> bool:
    """Return whether a txn has so many operations that taking it apart would take too long for one step.

    Args:
        request: the txn.
        size: its bytes.
    """
    if size <= TXN_BYTES_AT_ONCE:
        return False
    success, failure = request.success, request.failure
    if len(request.compare) + len(success) + len(failure) > APPLY_KEYS_AT_ONCE:
        return True
    return any(map(_is_nested, success)) or any(map(_is_nested, failure))


def check_txn(txn: Txn) -> None:
    """Check everything about a txn that does not depend on the store.

    Raises:
        TooManyOperationsError: a list is too long.
        EmptyKeyError, ValueProvidedError, LeaseProvidedError, InvalidSortOptionError: as of the single requests.
        KeyNotFoundError: an operation is empty.
        DuplicateKeyError: a key is put twice, or put and deleted.
    """
    _check_lists(txn)
    for operations in (txn.success, txn.failure):
        # A single operation meets no other: a txn with one put costs 9 us, with this check 11.
        if len(operations) > 1 or (operations and txn.is_nested):
            _written(operations)


def _check_lists(txn: Txn) -> None:
    if txn.is_too_long:
        raise errors.TooManyOperationsError
    for compare in txn.compares:
        if not compare.key:
            raise errors.EmptyKeyError
    for operations in (txn.success, txn.failure):
        for request in operations:
            if isinstance(request, PutRequest):
                check_put(request)
            elif isinstance(request, RangeRequest):
                check_range(request)
            elif isinstance(request, DeleteRangeRequest):
                check_delete_range(request)
            elif request is None:
                raise errors.KeyNotFoundError
            else:
                _check_lists(request)


class _Intervals:
    """A union of half-open key intervals, kept disjoint and in order."""

    __slots__ = ("_ends", "_starts")

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []

    def add(self, start: bytes, end: bytes) -> None:
        if end <= start:
            return
        starts, ends = self._starts, self._ends
        low = bisect_left(starts, start)
        if low and ends[low - 1] >= start:
            low -= 1
            start = starts[low]
        high = bisect_right(starts, end)
        if high > low:
            end = max(end, ends[high - 1])
        starts[low:high] = [start]
        ends[low:high] = [end]

    def hold_any(self, keys: Iterable[bytes]) -> bool:
        starts = self._starts
        if starts:
            for key in keys:
                place = bisect_right(starts, key)
                if place and key < self._ends[place - 1]:
                    return True
        return False

    def update(self, other: _Intervals) -> None:
        if other._starts:  # most branches delete nothing
            for start, end in zip(other._starts, other._ends, strict=True):
                self.add(start, end)


def _written(operations: list[Operation]) -> tuple[set[bytes], _Intervals]:
    """Return the keys put and the intervals deleted by a list of operations and what it nests.

    The order of work is etcd's: deletes of this level, then nested txns one by one, then puts of this level. So are two
    gaps of it: an unbounded delete (end ``b"\\0"``) counts as an empty interval, and a put in a nested txn may meet a
    delete in a later one. Both run as written, in order.

    Raises:
        DuplicateKeyError: a key is put twice, or put and deleted.
    """
    own: list[bytes] = []
    nested: list[Txn] = []
    deletes = _Intervals()
    for request in operations:
        if isinstance(request, PutRequest):
            own.append(request.key)
        elif isinstance(request, DeleteRangeRequest):
            deletes.add(request.key, request.range_end or request.key + b"\0")
        elif isinstance(request, Txn):
            nested.append(request)
    puts: set[bytes] = set()
    for txn in nested:
        their_puts, their_deletes = _written(txn.success)
        if txn.failure:  # one key on both branches is fine: only one of them runs
            failure_puts, failure_deletes = _written(txn.failure)
            their_puts |= failure_puts
            their_deletes.update(failure_deletes)
        if not puts.isdisjoint(their_puts) or deletes.hold_any(their_puts):
            raise errors.DuplicateKeyError
        puts |= their_puts
        deletes.update(their_deletes)
    count = len(puts) + len(own)
    puts.update(own)
    if len(puts) < count or deletes.hold_any(own):
        raise errors.DuplicateKeyError
    return puts, deletes


def has_put(txn: Txn) -> bool:
    """Return whether a branch of the txn puts a key."""
    return any(
        isinstance(request, PutRequest) or (isinstance(request, Txn) and has_put(request))
        for operations in (txn.success, txn.failure)
        for request in operations
    )
