"""Estimates the memory that a response would take, without building it.

The estimate is for the current state, and ignores errors, which the request itself reports when it runs.
"""

from __future__ import annotations

from collections.abc import Generator

from kvserver.errors import KvError
from kvserver.limits import MVCC_SLICE_RECORDS, RESPONSE_KEY_BYTES, TXN_OPERATIONS_FEW
from kvserver.mvcc.ranges import RangeOptions
from kvserver.mvcc.requests import options_of
from kvserver.mvcc.store import Store
from kvserver.mvcc.txn import SLICE_OPERATIONS, Operation, Txn
from kvserver.proto.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest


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
        is_bare_write = type(request) is PutRequest or (type(request) is DeleteRangeRequest and not request.prev_kv)
        if not is_bare_write:  # most operations of a queue's txn are, and a generator for each would be slow
            size += yield from response_size_slices(store, request)
        if number % SLICE_OPERATIONS == 0:
            yield
    return size


def _range_size_slices(store: Store, key: bytes, range_end: bytes, options: RangeOptions) -> Generator[None, None, int]:
    try:
        result = yield from store.range_slices(key, range_end, options)
    except KvError:
        return 0  # the range may be on the branch that a txn does not take
    records = result.kvs
    size = len(records) * RESPONSE_KEY_BYTES
    while records:
        size += sum(map(len, records[-MVCC_SLICE_RECORDS:]))
        del records[-MVCC_SLICE_RECORDS:]
        if range_end:
            yield
    return size
