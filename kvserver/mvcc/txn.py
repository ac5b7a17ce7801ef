"""Txn parsing and static validation, which needs no access to the store.

Validation covers both branches regardless of the compares: list sizes, keys, and duplicate writes. ``txn_execution``
performs the remaining checks and runs the txn.
"""

from __future__ import annotations

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable
from typing import TypeAlias

from kvserver import errors
from kvserver.limits import APPLY_KEYS_AT_ONCE, TXN_BYTES_AT_ONCE, TXN_OPERATIONS_AT_ONCE
from kvserver.mvcc.requests import check_delete_range, check_put, check_range, has_known_sort
from kvserver.proto.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest

# These methods are bound once, because looking up a method of a protobuf message is slow.
_parse_request = TxnRequest.FromString
_which_oneof = RequestOp.WhichOneof
_byte_size = RequestOp.ByteSize


class _NoRoomError(Exception):
    """Ends :meth:`Txn.parse_if_short`."""


class Summary:
    """What a txn and its nested txns contain, on all branches. It spares most txns further walks over their operations.

    Attributes:
        put_keys: The key of each put.
        leases: The leases that puts name.
        deletes: The deletes.
        ranges: The multi-key compares, reads and deletes.
        is_plain: Whether the txn can only fail for a duplicate key or a missing lease.
        room: How many more compares and operations may be unpacked.
    """

    __slots__ = ("deletes", "is_plain", "leases", "put_keys", "ranges", "room")

    def __init__(self, room: int = sys.maxsize) -> None:
        self.room = room
        self.put_keys: list[bytes] = []
        self.leases: set[int] = set()
        self.deletes: list[DeleteRangeRequest] = []
        self.ranges: list[RangeRequest | DeleteRangeRequest | Compare] = []
        self.is_plain = True


class Txn:
    """A TxnRequest unpacked once into Python lists, because iterating over protobuf fields is slow.

    Hot path: created for every txn (benchmark ``txn``).

    Attributes:
        compares: The request's compares.
        success: The success branch, with nested txns unpacked. An empty operation is None.
        failure: The failure branch, in the same form.
        is_nested: Whether a branch contains another txn.
        is_too_long: Whether a list exceeds the limit, in which case all lists are empty.
        has_ranges: Whether this txn or a nested one has a multi-key compare, read or delete.
        length: The maximum number of compares and requests that can be executed.
        summary: The summary of the outermost txn.
    """

    __slots__ = ("compares", "failure", "has_ranges", "is_nested", "is_too_long", "length", "success", "summary")

    def __init__(self, request: TxnRequest, operations_max: int = sys.maxsize, summary: Summary | None = None) -> None:
        """Unpack a request.

        Args:
            request: The request.
            operations_max: The maximum list length. A nested txn's limit is reduced by its parent's longest list. Log
                entries need no limit, because they were checked before being proposed.
            summary: The parent's summary, for a nested txn.
        """
        compares = request.compare
        success = request.success
        failure = request.failure
        count = len(compares)
        successes = len(success)
        failures = len(failure)
        longest = successes if successes > failures else failures
        self.length = count + longest
        left = operations_max - (count if count > longest else longest)
        summary = summary or Summary()
        self.summary = summary
        # Count the txn's compares and operations against the limit, plus 2 for the cost of unpacking the txn itself.
        summary.room -= count + successes + failures + 2
        if summary.room < 0:
            raise _NoRoomError
        ranges = len(summary.ranges)
        self.is_nested = False
        self.is_too_long = left < 0
        if left < 0:
            summary.is_plain = False
            count = 0
            successes = 0
            failures = 0
        # Slicing returns a list. Iterating over the field itself is three times slower.
        self.compares = self._compares(compares[:]) if count else []
        self.success = self._requests(success[:], left) if successes else []
        self.failure = self._requests(failure[:], left) if failures else []
        self.has_ranges = len(summary.ranges) > ranges

    @classmethod
    def parse(cls, message: bytes, operations_max: int = sys.maxsize) -> Txn:
        """Parse a serialized TxnRequest.

        Raises:
            DecodeError: The message is malformed.
        """
        return cls(_parse_request(message), operations_max)

    @classmethod
    def parse_if_short(cls, message: bytes, operations_max: int) -> Txn | None:
        """Like :meth:`parse`, but give up and return None if that takes too long for one step."""
        try:
            return cls(_parse_request(message), operations_max, Summary(TXN_OPERATIONS_AT_ONCE))
        except _NoRoomError:
            return None

    @classmethod
    def of_path(cls, operations: list[RequestOp], length: int) -> Txn:
        """Return an unconditional txn of the operations left after pruning. ``length`` is that of the original txn."""
        txn = cls(TxnRequest())
        txn.success = txn._requests(operations, sys.maxsize)
        txn.length = length
        txn.has_ranges = bool(txn.summary.ranges)
        return txn

    @property
    def is_long(self) -> bool:
        """Whether the txn has too many operations to process in one step."""
        return self.length > APPLY_KEYS_AT_ONCE

    @property
    def is_read_only(self) -> bool:
        """Whether no branch of the outermost txn writes. Such a txn needs no log entry."""
        return not (self.summary.put_keys or self.summary.deletes)

    def drop_reads(self) -> None:
        """Remove the reads, and the nested txns that only read, from a plain txn whose response nobody needs.

        Joining a wait queue reads and compares the whole queue, which costs many times more than the put.
        """
        # `is_plain` guarantees that none of the txn's reads can fail. A read that can fail must not be dropped, because
        # its failure would make the whole txn fail.
        assert self.summary.is_plain
        self.summary.ranges = self._keep_writes()
        self.has_ranges = bool(self.summary.ranges)

    def _keep_writes(self) -> list[RangeRequest | DeleteRangeRequest | Compare]:
        """Remove the operations that write nothing, and return the multi-key compares and deletes that remain."""
        ranges: list[RangeRequest | DeleteRangeRequest | Compare] = [each for each in self.compares if each.range_end]
        for branch in (self.success, self.failure):
            writes: list[Operation] = []
            for request in branch:
                if type(request) is Txn:
                    nested_ranges = request._keep_writes()
                    if request.success or request.failure:
                        ranges += nested_ranges
                        writes.append(request)
                elif type(request) is not RangeRequest:
                    writes.append(request)
                    if type(request) is DeleteRangeRequest and request.range_end:
                        ranges.append(request)
            branch[:] = writes
        return ranges

    def _compares(self, compares: list[Compare]) -> list[Compare]:
        for compare in compares:
            if compare.range_end:
                self.summary.ranges.append(compare)
            if not compare.key:
                self.summary.is_plain = False
        return compares

    def _requests(self, operations: list[RequestOp], operations_max: int) -> list[Operation]:
        requests: list[Operation] = []
        summary = self.summary
        for operation in operations:
            kind = _which_oneof(operation, "request")
            if kind == "request_put":
                requests.append(put := operation.request_put)
                summary.put_keys.append(key := put.key)
                if lease := put.lease:
                    summary.leases.add(lease)
                if not key or put.ignore_value or put.ignore_lease:
                    summary.is_plain = False
            elif kind == "request_range":
                requests.append(read := operation.request_range)
                if read.range_end:
                    summary.ranges.append(read)
                if read.revision or not (read.key and has_known_sort(read)):
                    summary.is_plain = False
            elif kind == "request_delete_range":
                requests.append(deletion := operation.request_delete_range)
                summary.deletes.append(deletion)
                if deletion.range_end:
                    summary.ranges.append(deletion)
                if not deletion.key:
                    summary.is_plain = False
            elif kind == "request_txn":
                requests.append(nested := Txn(operation.request_txn, operations_max, summary))
                self.length += nested.length
                self.is_nested = True
            else:
                requests.append(None)
                summary.is_plain = False
        return requests

    @classmethod
    def slices(cls, request: TxnRequest, summary: Summary | None = None) -> Generator[None, None, Txn]:
        """Incrementally unpack a request from the log."""
        txn = cls(TxnRequest(), summary=summary)
        txn.length = len(request.compare) + max(len(request.success), len(request.failure))
        ranges = len(txn.summary.ranges)
        for start in range(0, len(request.compare), SLICE_OPERATIONS):
            txn.compares += txn._compares(request.compare[start : start + SLICE_OPERATIONS])
            yield
        for operations, requests in ((request.success, txn.success), (request.failure, txn.failure)):
            for start in range(0, len(operations), SLICE_OPERATIONS):
                some = operations[start : start + SLICE_OPERATIONS]
                if any(map(_is_nested, some)):
                    requests += yield from txn._nested_slices(some)
                else:
                    requests += txn._requests(some, sys.maxsize)
                yield
        txn.has_ranges = len(txn.summary.ranges) > ranges
        return txn

    def _nested_slices(self, operations: list[RequestOp]) -> Generator[None, None, list[Operation]]:
        """Incremental version of :meth:`_requests`. Small nested txns share a step."""
        requests: list[Operation] = []
        length = self.length
        for operation in operations:
            if not _is_nested(operation) or _byte_size(operation) <= _SMALL_TXN_BYTES:
                requests += self._requests([operation], sys.maxsize)
            else:
                # Computing the size of a large nested txn is slow, so end the current step here.
                yield
                requests.append(nested := (yield from Txn.slices(operation.request_txn, self.summary)))
                self.length += nested.length
                self.is_nested = True
            if self.length - length >= BATCH_OPERATIONS:
                length = self.length
                yield
        return requests


Operation: TypeAlias = PutRequest | RangeRequest | DeleteRangeRequest | Txn | None

SLICE_OPERATIONS = 100
"""The number of txn operations checked or executed per step."""

BATCH_OPERATIONS = 16
"""Nested txns share a step until they add up to this many compares and operations: about 0.1 ms."""

_SMALL_TXN_BYTES = 1024
"""A nested txn up to this size is unpacked in one step."""


def _is_nested(operation: RequestOp) -> bool:
    return _which_oneof(operation, "request") == "request_txn"


def is_long(request: TxnRequest, size: int) -> bool:
    """Return whether a txn has too many operations to unpack in one step.

    Args:
        request: The txn.
        size: Its serialized size in bytes.
    """
    if size <= TXN_BYTES_AT_ONCE:
        return False
    # Counting a list is much cheaper than searching it for nested txns, so each level is counted before any search.
    operations = 0
    level = [request]
    while level:
        for txn in level:
            operations += len(txn.compare) + len(txn.success) + len(txn.failure)
            if operations > APPLY_KEYS_AT_ONCE:
                return True
            # Add 2 for the cost of unpacking the txn itself.
            operations += 2
        level = [each.request_txn for txn in level for each in txn.success[:] + txn.failure[:] if _is_nested(each)]
    return False


def check_txn(txn: Txn) -> None:
    """Run all txn checks that do not depend on the store.

    Raises:
        TooManyOperationsError: A list is too long.
        EmptyKeyError, ValueProvidedError, LeaseProvidedError, InvalidSortOptionError: As for individual requests.
        KeyNotFoundError: An operation is empty.
        DuplicateKeyError: A key is put twice, or both put and deleted.
    """
    summary = txn.summary
    if not summary.is_plain:
        _check_lists(txn)
    puts = summary.put_keys
    deletes = summary.deletes
    if puts and len(puts) + len(deletes) > 1 and _overlap(puts, deletes):
        _written(txn.success)
        _written(txn.failure)


def _check_lists(txn: Txn) -> None:
    """Check each compare and operation of all branches."""
    if txn.is_too_long:
        raise errors.TooManyOperationsError
    for compare in txn.compares:
        if not compare.key:
            raise errors.EmptyKeyError
    for request in txn.success + txn.failure:
        if type(request) is Txn:
            _check_lists(request)
        elif type(request) is PutRequest:
            check_put(request)
        elif type(request) is DeleteRangeRequest:
            check_delete_range(request)
        elif type(request) is RangeRequest:
            check_range(request)
        else:
            raise errors.KeyNotFoundError


def _overlap(puts: list[bytes], deletes: list[DeleteRangeRequest]) -> bool:
    """Return whether a key is put twice, or both put and deleted, regardless of branches.

    Most txns have no overlap. Only the others need :func:`_written`, which is several times slower.
    """
    keys = set(puts)
    if len(keys) < len(puts):
        return True
    if not deletes:
        return False
    intervals = _Intervals()
    for request in deletes:
        if request.range_end:
            intervals.add(request.key, request.range_end)
        elif request.key in keys:
            return True
    return intervals.contains_any(keys)


class _Intervals:
    """A union of half-open key intervals, kept disjoint and in order."""

    __slots__ = ("_ends", "_starts")

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []

    def add(self, start: bytes, end: bytes) -> None:
        if end <= start:
            return
        starts = self._starts
        ends = self._ends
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
        # Skip the loop's setup in the usual case of a branch that deletes nothing.
        if other._starts:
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
        # Both branches may write the same key, because only one of them runs.
        if txn.failure:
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
