"""Txn parsing and static validation, which needs no access to the store.

Validation covers both branches regardless of the compares: list sizes, keys, and duplicate writes. ``execution``
performs the remaining checks and runs the txn.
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
    """A TxnRequest unpacked once into Python lists, because iterating over protobuf fields is slow.

    Hot path: created for every txn (benchmark ``txn``).

    Attributes:
        compares: The request's compares.
        success: The success branch, with nested txns unpacked. An empty operation is None.
        failure: The failure branch, in the same form.
        is_nested: Whether a branch contains another txn.
        is_read_only: Whether neither branch writes. Such a txn needs no log entry.
        is_too_long: Whether a list exceeds the limit, in which case all lists are empty.
        ranges: The multi-key compares, reads and deletes of all branches.
        length: The maximum number of compares and requests that can be executed.
    """

    __slots__ = ("compares", "failure", "is_nested", "is_read_only", "is_too_long", "length", "ranges", "success")

    def __init__(self, request: TxnRequest, operations_max: int = sys.maxsize) -> None:
        """Unpack a request.

        Args:
            request: The request.
            operations_max: The maximum list length. A nested txn's limit is reduced by its parent's longest list. Log
                entries need no limit, because they were checked before being proposed.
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
            # Slicing returns a list. Iterating over the field itself is three times slower.
            self.compares = compares[:] if count else []
            for compare in self.compares:
                if compare.range_end:
                    self.ranges.append(compare)
            self.success = self._requests(success[:], left) if successes else []
            self.failure = self._requests(failure[:], left) if failures else []

    @classmethod
    def parse(cls, message: bytes, operations_max: int = sys.maxsize) -> Txn:
        """Parse a serialized TxnRequest.

        Raises:
            DecodeError: The message is malformed.
        """
        return cls(TxnRequest.FromString(message), operations_max)

    @property
    def is_long(self) -> bool:
        """Whether the txn has too many operations to process in one step."""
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
        """Merge a nested txn's properties into this txn, and return the nested txn."""
        self.ranges += nested.ranges
        self.length += nested.length
        self.is_nested = True
        self.is_read_only = self.is_read_only and nested.is_read_only
        return nested

    @classmethod
    def slices(cls, request: TxnRequest) -> Generator[None, None, Txn]:
        """Incrementally unpack a request from the log."""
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
"""The number of txn operations checked or executed per step."""


def _is_nested(operation: RequestOp) -> bool:
    return operation.HasField("request_txn")


def is_long(request: TxnRequest, size: int) -> bool:
    """Return whether a txn has too many operations to unpack in one step.

    Args:
        request: The txn.
        size: Its serialized size in bytes.
    """
    if size <= TXN_BYTES_AT_ONCE:
        return False
    success, failure = request.success, request.failure
    if len(request.compare) + len(success) + len(failure) > APPLY_KEYS_AT_ONCE:
        return True
    return any(map(_is_nested, success)) or any(map(_is_nested, failure))


def check_txn(txn: Txn) -> None:
    """Run all txn checks that do not depend on the store.

    Raises:
        TooManyOperationsError: A list is too long.
        EmptyKeyError, ValueProvidedError, LeaseProvidedError, InvalidSortOptionError: As for individual requests.
        KeyNotFoundError: An operation is empty.
        DuplicateKeyError: A key is put twice, or both put and deleted.
    """
    _check_lists(txn)
    for operations in (txn.success, txn.failure):
        # A single operation cannot conflict. This check would slow a one-put txn from 9 us to 11 us.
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

    def contains_any(self, keys: Iterable[bytes]) -> bool:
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
    r"""Return the keys put and the intervals deleted by a list of operations, including nested txns.

    The order is etcd's: deletes at this level, each nested txn, then puts at this level. Two gaps in etcd's check are
    preserved: an unbounded delete (end ``b"\\0"``) counts as an empty interval, and a put in a nested txn may overlap a
    delete in a later one. In both cases the operations run in the order written.

    Raises:
        DuplicateKeyError: A key is put twice, or both put and deleted.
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
        if not puts.isdisjoint(their_puts) or deletes.contains_any(their_puts):
            raise errors.DuplicateKeyError
        puts |= their_puts
        deletes.update(their_deletes)
    count = len(puts) + len(own)
    puts.update(own)
    if len(puts) < count or deletes.contains_any(own):
        raise errors.DuplicateKeyError
    return puts, deletes


def has_put(txn: Txn) -> bool:
    """Return whether a branch of the txn puts a key."""
    return any(
        isinstance(request, PutRequest) or (isinstance(request, Txn) and has_put(request))
        for operations in (txn.success, txn.failure)
        for request in operations
    )
