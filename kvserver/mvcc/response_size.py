"""Estimates the memory that a response would take, without building it.

The estimate is for the current state, and ignores errors, which the request itself reports when it runs.
"""

from __future__ import annotations

from collections.abc import Generator

from kvserver.errors import KvError
from kvserver.limits import MVCC_SLICE_RECORDS, RESPONSE_BOUND_ITEMS_MAX, RESPONSE_KEY_BYTES, TXN_OPERATIONS_FEW
from kvserver.mvcc.ranges import RangeOptions
from kvserver.mvcc.requests import options_of
from kvserver.mvcc.store import Store
from kvserver.mvcc.txn import SLICE_OPERATIONS, Operation, Txn
from kvserver.proto.rpc_pb2 import DeleteRangeRequest, RangeRequest

_READ_ITEMS = 16
"""Finding a range takes as long as adding up this many records."""


def whole_store_bytes(store: Store) -> int:
    """Return an upper bound on the estimate for one range."""
    return store.size_bytes + (len(store) + store.history_records) * RESPONSE_KEY_BYTES


def may_return_many(txn: Txn) -> bool:
    """Return whether a txn can return more than a few keys per operation. Hot: every lock and queue claim."""
    for request in txn.summary.ranges:
        if type(request) is RangeRequest:
            if not (0 < request.limit <= TXN_OPERATIONS_FEW or request.count_only):
                return True
        elif type(request) is DeleteRangeRequest and request.prev_kv:
            return True
    return False


def response_size_bound(store: Store, outermost: Operation) -> int | None:
    """Return an upper bound on the estimate, or None if it takes more than one step. Hot: every scan of a queue.

    It counts both branches and ignores filters, so it only adds up sizes and parses no record.
    """
    size = 0
    items_left = RESPONSE_BOUND_ITEMS_MAX
    pending = [outermost]
    while pending:
        request = pending.pop()
        if type(request) is Txn:
            items_left -= len(request.success) + len(request.failure)
            if items_left < 0:
                return None
            pending += request.success + request.failure
            continue
        if type(request) is RangeRequest:
            options = options_of(request)
        elif type(request) is DeleteRangeRequest and request.prev_kv:
            options = RangeOptions()
        else:
            continue
        records = store.fetched(request.key, request.range_end, options, items_left)
        if records is None:
            return None
        items_left -= _READ_ITEMS + len(records)
        size += sum(map(len, records)) + len(records) * RESPONSE_KEY_BYTES
    return size


def response_size_slices(store: Store, request: Operation) -> Generator[None, None, int]:
    """Incrementally estimate the response to a request. A txn counts with its larger branch."""
    if type(request) is Txn:
        success = yield from _branch_size_slices(store, request.success)
        failure = yield from _branch_size_slices(store, request.failure)
        return max(success, failure)
    if type(request) is RangeRequest:
        return (yield from _range_size_slices(store, request.key, request.range_end, options_of(request)))
    if type(request) is DeleteRangeRequest and request.prev_kv:
        return (yield from _range_size_slices(store, request.key, request.range_end, RangeOptions()))
    return 0


def _branch_size_slices(store: Store, requests: list[Operation]) -> Generator[None, None, int]:
    size = 0
    for number, request in enumerate(requests, 1):
        size += yield from response_size_slices(store, request)
        if number % SLICE_OPERATIONS == 0:
            yield
    return size


def _range_size_slices(store: Store, key: bytes, range_end: bytes, options: RangeOptions) -> Generator[None, None, int]:
    try:
        result = yield from store.range_slices(key, range_end, options)
    except KvError:
        # Count a range that fails as 0 bytes, and do not raise. The range may be on the branch that the txn does not
        # take.
        return 0
    records = result.kvs
    size = len(records) * RESPONSE_KEY_BYTES
    while records:
        size += sum(map(len, records[-MVCC_SLICE_RECORDS:]))
        del records[-MVCC_SLICE_RECORDS:]
        if range_end:
            yield
    return size
