"""Reading many records at once gives the same results as decoding each."""

from __future__ import annotations

import operator
import tracemalloc
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.mvcc import Store, records
from kvserver.mvcc.columns import Columns
from kvserver.mvcc.ranges import RangeOptions
from kvserver.mvcc.txn import Txn
from kvserver.mvcc.txn_execution import execute
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import Compare, RangeRequest, TxnRequest, TxnResponse

pytestmark = pytest.mark.slow

numbers = st.sampled_from([0, 1, 300, 2**63 - 1])
key_values = st.builds(
    KeyValue,
    key=st.binary(min_size=1, max_size=4) | st.sampled_from([b"\x2a" * 200, b"\x10" * 70_000]),
    create_revision=numbers,
    mod_revision=numbers,
    version=numbers,
    value=st.sampled_from([b"", b"\x10\x05\x30\x07", bytes(200_000)]),
    lease=numbers | st.just(-5),
)


def record_of(message: KeyValue) -> bytes:
    return records.frame_record(message.SerializeToString())


@given(st.lists(key_values, max_size=8))
def test_batch_decoding_of_key_value_records_returns_the_same_fields_as_decoding_each(messages: list[KeyValue]) -> None:
    columns = Columns(list(map(record_of, messages)))
    for field in ("create_revision", "mod_revision", "version", "lease", "value"):
        assert columns.of(field) == [getattr(message, field) for message in messages]


@given(st.lists(key_values, max_size=8))
def test_batch_stripping_of_values_from_records_equals_serializing_each_without_its_value(
    messages: list[KeyValue],
) -> None:
    found = records.without_values(list(map(record_of, messages)))
    for message in messages:
        message.value = b""
    assert found == list(map(record_of, messages))


@given(key_values)
def test_key_and_mod_revision_of_a_record_equal_the_encoded_ones(message: KeyValue) -> None:
    record = record_of(message)
    assert (records.key_of(record), records.mod_revision(record)) == (message.key, message.mod_revision)


def reading(**options: int) -> Callable[[Store], object]:
    return lambda store: store.range(b"k/", b"k0", RangeOptions(**options))


@pytest.mark.parametrize("key_bytes", [10, 200])
@pytest.mark.parametrize(
    "operation",
    [
        pytest.param(reading(sort_target=RangeRequest.MOD, limit=3), id="sort"),
        pytest.param(reading(min_create_revision=5), id="filter"),
        pytest.param(reading(keys_only=True), id="keys only"),
        pytest.param(reading(revision=5), id="old revision"),
        pytest.param(lambda store: store.delete_range(b"k/", b"k0"), id="delete"),
    ],
)
def test_range_operations_do_not_copy_large_values(operation: Callable[[Store], object], key_bytes: int) -> None:
    store = Store()
    value = bytes(300_000)
    for number in range(10):
        store.put((b"k/%d" % number).ljust(key_bytes), value, 0)
    tracemalloc.start()
    try:
        operation(store)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(value)


@given(st.lists(st.sampled_from([0, 7, 9]), max_size=7), st.sampled_from([0, 7, 8]))
def test_txn_compare_over_a_range_succeeds_only_if_it_holds_for_every_key(leases: list[int], wanted: int) -> None:
    store = Store()
    for number, lease in enumerate(leases):
        store.put(b"k/%d" % number, b"", lease)
    results = {Compare.EQUAL: operator.eq, Compare.NOT_EQUAL: operator.ne, Compare.LESS: operator.lt}
    for result, holds in results.items():
        compare = Compare(key=b"k/", range_end=b"k0", target=Compare.LEASE, result=result, lease=wanted)
        response = TxnResponse.FromString(execute(store, Txn(TxnRequest(compare=[compare])), lambda revision: b""))
        assert response.succeeded == all(holds(lease, wanted) for lease in leases or [0])


@pytest.mark.parametrize("limit", [1, 2])
def test_range_sorted_by_create_revision_does_not_decode_all_records(
    limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Store()
    keys = [b"k/%03d" % (number * 7 % 1000) for number in range(1000)]
    for key in keys:
        store.put(key, b"host", 7)
    monkeypatch.setattr("kvserver.mvcc.columns.decode_all", lambda *_, **__: pytest.fail("decoded"))
    options = RangeOptions(
        limit=limit, sort_target=RangeRequest.CREATE, sort_order=RangeRequest.DESCEND, max_create_revision=601
    )
    result = store.range(b"k/", b"k0", options)
    assert list(map(records.key_of, result.kvs)) == [keys[599], keys[598]][:limit]
    assert (result.count, result.more) == (1000, True)
