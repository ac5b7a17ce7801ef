"""What is known about a txn before it runs: its summary, and whether it needs several steps."""

from __future__ import annotations

import pytest

from kvserver.limits import APPLY_KEYS_AT_ONCE, TXN_BYTES_AT_ONCE, TXN_OPERATIONS_AT_ONCE, TXN_OPERATIONS_FEW
from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.mvcc.response_size import may_return_many
from kvserver.mvcc.txn import Txn, is_long
from kvserver.mvcc.txn_execution import touched_keys, touches_more
from kvserver.mvcc.txn_pruning import prune
from kvserver.proto.rpc_pb2 import Compare, TxnRequest

ONE, TEN = {"key": b"0"}, {"key": b"0", "range_end": b"\0"}
PUT = {"request_put": ONE}


def store_of_ten():
    store = Store()
    for number in range(10):
        store.put(b"%d" % number, b"v")
    return store


def nested(**fields):
    return {"request_txn": fields}


@pytest.mark.parametrize("unpack", [Txn, lambda request: run(Txn.slices(request))], ids=["whole", "in steps"])
@pytest.mark.parametrize(
    ("fields", "length", "keys", "is_read_only", "returns_many"),
    [
        ({}, 0, 0, True, False),
        ({"compare": [ONE], "success": [PUT] * 2, "failure": [PUT]}, 3, 0, False, False),
        ({"compare": [TEN, TEN]}, 2, 20, True, False),
        ({"failure": [{"request_range": ONE}]}, 1, 0, True, False),
        ({"failure": [{"request_range": TEN}]}, 1, 10, True, True),
        ({"success": [{"request_range": TEN | {"limit": 1}}]}, 1, 1, True, False),
        ({"success": [{"request_range": TEN | {"limit": TXN_OPERATIONS_FEW}}]}, 1, TXN_OPERATIONS_FEW, True, False),
        ({"success": [{"request_range": TEN | {"limit": 9}}]}, 1, 9, True, True),
        ({"success": [{"request_range": TEN | {"limit": 1, "revision": 8}}]}, 1, 1 + 3, True, False),
        ({"success": [{"request_range": TEN | {"count_only": True}}]}, 1, 0, True, False),
        ({"success": [{"request_delete_range": ONE | {"prev_kv": True}}]}, 1, 0, False, False),
        ({"success": [{"request_delete_range": TEN}]}, 1, 10, False, False),
        ({"success": [{"request_delete_range": TEN | {"prev_kv": True}}]}, 1, 10, False, True),
        ({"success": [nested(compare=[TEN], failure=[nested(success=[PUT])])]}, 4, 10, False, False),
    ],
)
def test_summary_covers_all_branches(unpack, fields, length, keys, is_read_only, returns_many):
    store, txn = store_of_ten(), unpack(TxnRequest(**fields))
    assert (txn.length, txn.is_read_only, may_return_many(txn)) == (length, is_read_only, returns_many)
    assert txn.has_ranges is ("range_end" in str(fields))
    assert txn.summary.is_plain is ("revision" not in str(fields))
    assert touched_keys(store, txn, 100) == keys
    for limit in range(25):
        assert touches_more(store, txn, limit) is (max(keys, length) > limit)


def test_estimate_stops_counting_above_the_limit():
    assert touched_keys(store_of_ten(), Txn(TxnRequest(compare=[TEN] * 5)), 15) == 20


@pytest.mark.parametrize("field", ["compare", "success", "failure"])
def test_list_above_the_limit_is_not_unpacked(field):
    items = [ONE if field == "compare" else PUT] * 3
    request = TxnRequest(**{"compare": [ONE], "success": [PUT], "failure": [PUT], field: items})
    assert not Txn(request, 3).is_too_long
    txn = Txn(request, 2)
    assert (txn.is_too_long, txn.summary.is_plain) == (True, False)
    assert txn.compares == txn.success == txn.failure == txn.summary.put_keys == []


@pytest.mark.parametrize("excess", [0, 1])
def test_limits_of_one_step_are_exact(excess):
    flat = TxnRequest(compare=[ONE], success=[PUT] * (APPLY_KEYS_AT_ONCE - 1 + excess))
    assert Txn(flat).is_long is is_long(flat, TXN_BYTES_AT_ONCE + 1) is bool(excess)
    assert not is_long(flat, TXN_BYTES_AT_ONCE)
    # A nested txn counts as two operations in addition to its contents, because it has to be unpacked.
    inner = nested(failure=[PUT] * (APPLY_KEYS_AT_ONCE - 3 + excess))
    assert is_long(TxnRequest(failure=[inner]), TXN_BYTES_AT_ONCE + 1) is bool(excess)
    wide = TxnRequest(compare=[ONE], success=[PUT], failure=[PUT] * (TXN_OPERATIONS_AT_ONCE - 4 + excess))
    assert (Txn.parse_if_short(wide.SerializeToString(), 10_000) is None) is bool(excess)


@pytest.mark.parametrize("excess", [0, 1])
def test_pruning_gives_up_after_one_step_of_compares_keys_and_operations(excess):
    # `prune` evaluates a range compare only if the txn has an effect. Inspecting the first put to find that out also
    # counts toward the limit.
    puts = APPLY_KEYS_AT_ONCE - 12 + excess
    request = TxnRequest(compare=[TEN | {"result": Compare.GREATER}], success=[PUT] * puts)
    pruned = prune(store_of_ten(), request)
    assert pruned is None if excess else (len(pruned.success), pruned.length) == (puts, puts + 3)
