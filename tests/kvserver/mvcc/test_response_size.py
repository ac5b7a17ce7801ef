"""The cheap bound on a response's size is never below the exact estimate."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.limits import RESPONSE_BOUND_ITEMS_MAX, RESPONSE_KEY_BYTES
from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.mvcc.response_size import response_size_bound, response_size_slices, whole_store_bytes
from kvserver.mvcc.txn import Txn
from kvserver.proto.rpc_pb2 import DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest

keys = st.sampled_from([b"0", b"3", b"7"])
ends = st.sampled_from([b"", b"5", b"\0"])
reads = st.builds(
    RangeRequest,
    key=keys,
    range_end=ends,
    limit=st.integers(0, 3),
    sort_order=st.integers(0, 2),
    sort_target=st.integers(0, 4),
    keys_only=st.booleans(),
    min_mod_revision=st.sampled_from([0, 6]),
)
deletes = st.builds(DeleteRangeRequest, key=keys, range_end=ends, prev_kv=st.booleans())
leaves = st.builds(RequestOp, request_range=reads) | st.builds(RequestOp, request_delete_range=deletes)
branches = st.lists(leaves, max_size=3)
nested = st.builds(RequestOp, request_txn=st.builds(TxnRequest, success=branches, failure=branches))


def store_of(count: int) -> Store:
    store = Store()
    for number in range(count):
        store.put(b"%d" % number, bytes(number * 7 % 10 * 100))
    return store


@given(st.lists(leaves | nested, max_size=3))
def test_quick_upper_bound_on_response_size_is_never_below_the_exact_estimate(operations: list[RequestOp]) -> None:
    store = store_of(10)
    txn = Txn(TxnRequest(success=operations))
    assert response_size_bound(store, txn) >= run(response_size_slices(store, txn))


def test_quick_upper_bound_on_response_size_is_unavailable_for_historical_or_large_reads() -> None:
    store = store_of(RESPONSE_BOUND_ITEMS_MAX // 2 + 1)
    everything = RangeRequest(key=b"0", range_end=b"\0")
    assert response_size_bound(store, everything) is not None
    assert response_size_bound(store, Txn(TxnRequest(success=[RequestOp(request_range=everything)] * 2))) is None
    assert response_size_bound(store, RangeRequest(key=b"0", revision=2)) is None


def read_op(**fields: object) -> RequestOp:
    return RequestOp(request_range={"key": b"0", "range_end": b"\0", **fields})


@pytest.mark.parametrize(
    ("success", "failure", "estimated", "bounded"),
    [
        ([read_op()], [], b"012", b"012"),
        ([read_op(range_end=b"1")], [read_op(key=b"1", range_end=b"")], b"1", b"01"),
        ([read_op(limit=1)] * 2, [], b"00", b"00"),
        ([read_op(limit=1)], [read_op(limit=1, sort_order=RangeRequest.DESCEND)], b"2", b"02"),
        ([read_op(min_mod_revision=4)], [], b"2", b"012"),
        ([read_op(count_only=True), RequestOp(request_put={"key": b"0", "prev_kv": True})], [], b"", b""),
        ([RequestOp(request_delete_range={"key": b"1", "range_end": b"\0"})], [], b"", b""),
        ([], [RequestOp(request_delete_range={"key": b"1", "range_end": b"\0", "prev_kv": True})], b"12", b"12"),
    ],
)
def test_estimate_counts_the_larger_branch_and_the_bound_counts_both(
    success: list[RequestOp], failure: list[RequestOp], estimated: bytes, bounded: bytes
) -> None:
    store, txn = store_of(3), Txn(TxnRequest(success=success, failure=failure))

    def size_of(digits: bytes) -> int:
        return sum(len(store.get(b"%c" % digit)) + RESPONSE_KEY_BYTES for digit in digits)

    assert run(response_size_slices(store, txn)) == size_of(estimated)
    assert response_size_bound(store, txn) == size_of(bounded)
    assert whole_store_bytes(store) == size_of(b"012")


def test_range_that_would_fail_counts_as_empty() -> None:
    assert run(response_size_slices(store_of(3), RangeRequest(key=b"0", revision=99))) == 0
