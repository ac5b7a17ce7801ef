"""Txns: static checks, compares, branches, one revision, all or nothing."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from kvserver import errors
from kvserver.lease import Lessor
from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.mvcc.records import body_of
from kvserver.mvcc.txn import Summary, Txn, check_txn, is_long
from kvserver.mvcc.txn_execution import SLICE_OPERATIONS, execute, execute_slices, touches_more
from kvserver.node.core.transport import whole
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RequestOp,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)


def header(revision: int) -> bytes:
    body = ResponseHeader(cluster_id=1, revision=revision).SerializeToString()
    return b"\x0a" + bytes((len(body),)) + body


def put(key: bytes, value: bytes = b"", **fields: object) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, value=value, **fields))


def delete(key: bytes, end: bytes = b"", **fields: object) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=end, **fields))


def get(key: bytes, end: bytes = b"", **fields: object) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, range_end=end, **fields))


def nested(*success: RequestOp, failure: tuple[RequestOp, ...] = (), compare: tuple[Compare, ...] = ()) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(compare=compare, success=success, failure=failure))


@pytest.fixture
def store() -> Store:
    lessor = Lessor()
    lessor.grant(7, 60)
    made = Store(lessor)
    made.put(b"a", b"1")
    made.put(b"a", b"2")
    made.put(b"b", b"5", 7)
    return made  # The store is now at revision 4.


def execute_checked(store: Store, request: TxnRequest) -> TxnResponse:
    txn = Txn(request)
    check_txn(txn)
    return TxnResponse.FromString(execute(store, txn, header))


# -- static checks ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("operations", "error"),
    [
        ([put(b"a"), put(b"a")], errors.DuplicateKeyError),
        ([put(b"a"), delete(b"a")], errors.DuplicateKeyError),
        ([delete(b"a"), put(b"a")], errors.DuplicateKeyError),
        ([put(b"b"), delete(b"a", b"c")], errors.DuplicateKeyError),
        ([put(b"c"), delete(b"a", b"c")], None),
        ([delete(b"a"), delete(b"a"), delete(b"\0", b"z")], None),
        ([put(b"a"), get(b"a")], None),
        ([put(b"a"), nested(put(b"a"))], errors.DuplicateKeyError),
        ([nested(put(b"a")), nested(put(b"a"))], errors.DuplicateKeyError),
        ([nested(put(b"a"), failure=(put(b"a"),))], None),
        ([put(b"a"), nested(get(b"a"), failure=(put(b"a"),))], errors.DuplicateKeyError),
        ([delete(b"a", b"c"), nested(put(b"b"))], errors.DuplicateKeyError),
        ([nested(delete(b"a", b"c")), put(b"b")], errors.DuplicateKeyError),
        ([nested(delete(b"a", b"c")), nested(put(b"b"))], errors.DuplicateKeyError),
        ([nested(put(b"b")), nested(delete(b"a", b"c"))], None),
        ([delete(b"a", b"\0"), put(b"b")], None),
        ([delete(b"c", b"a"), put(b"b")], None),
        ([delete(b"a", b"c"), delete(b"e", b"g"), delete(b"b", b"f"), put(b"d")], errors.DuplicateKeyError),
        ([delete(b"e", b"g"), delete(b"a", b"c"), put(b"d")], None),
        ([delete(b"a", b"z"), delete(b"b", b"c"), put(b"x")], errors.DuplicateKeyError),
        ([RequestOp()], errors.KeyNotFoundError),
        ([put(b"")], errors.EmptyKeyError),
        ([get(b"")], errors.EmptyKeyError),
        ([delete(b"")], errors.EmptyKeyError),
        ([nested(nested(put(b"")))], errors.EmptyKeyError),
        ([put(b"a", b"x", ignore_value=True)], errors.ValueProvidedError),
        ([put(b"a", lease=7, ignore_lease=True)], errors.LeaseProvidedError),
        ([get(b"a", sort_order=9)], errors.InvalidSortOptionError),
    ],
)
def test_check_txn_validates_the_operations_of_both_branches(
    operations: list[RequestOp], error: type[errors.KvError] | None
) -> None:
    for request in (TxnRequest(success=operations), TxnRequest(failure=operations)):
        txn = Txn(request)
        if error is None:
            check_txn(txn)
        else:
            with pytest.raises(error):
                check_txn(txn)


def test_check_txn_rejects_a_compare_without_a_key() -> None:
    with pytest.raises(errors.EmptyKeyError):
        check_txn(Txn(TxnRequest(compare=[Compare()])))


@pytest.mark.parametrize("field", ["compare", "success", "failure"])
def test_check_txn_rejects_more_than_128_compares_or_operations(field: str) -> None:
    def request(count: int) -> Txn:
        items = [Compare(key=b"a")] * count if field == "compare" else [get(b"a")] * count
        return Txn(TxnRequest(**{field: items}), 128)

    check_txn(request(128))
    with pytest.raises(errors.TooManyOperationsError):
        check_txn(request(129))


def test_nested_txn_shares_the_operation_limit_with_its_parent() -> None:
    def request(outer: int, inner: int) -> Txn:
        operations = [get(b"a"), nested(*[get(b"a")] * inner)]
        return Txn(TxnRequest(compare=[Compare(key=b"a")] * outer, success=operations), 128)

    check_txn(request(100, 28))
    with pytest.raises(errors.TooManyOperationsError):
        check_txn(request(100, 29))


def test_deeply_nested_txn_executes() -> None:
    inner = get(b"a")
    for _ in range(40):
        inner = nested(inner)
    assert execute_checked(Store(), TxnRequest(success=[inner])).succeeded


def test_txn_is_read_only_only_if_neither_branch_nor_any_nested_txn_writes() -> None:
    assert Txn(TxnRequest(success=[get(b"a")], failure=[nested(get(b"b"))])).is_read_only
    assert not Txn(TxnRequest(success=[get(b"a")], failure=[put(b"a")])).is_read_only
    assert not Txn(TxnRequest(success=[nested(failure=(delete(b"a"),))])).is_read_only
    assert Txn(TxnRequest()).is_read_only


# -- compares ---------------------------------------------------------------------------------------------------------

EQUAL, GREATER, LESS, NOT_EQUAL = Compare.EQUAL, Compare.GREATER, Compare.LESS, Compare.NOT_EQUAL


@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        (Compare(key=b"a", target=Compare.VERSION, result=EQUAL, version=2), True),
        (Compare(key=b"a", target=Compare.VERSION, result=GREATER, version=2), False),
        (Compare(key=b"a", target=Compare.VERSION, result=LESS, version=3), True),
        (Compare(key=b"a", target=Compare.CREATE, result=EQUAL, create_revision=2), True),
        (Compare(key=b"a", target=Compare.MOD, result=EQUAL, mod_revision=3), True),
        (Compare(key=b"a", target=Compare.MOD, result=NOT_EQUAL, mod_revision=3), False),
        (Compare(key=b"a", target=Compare.VALUE, result=EQUAL, value=b"2"), True),
        (Compare(key=b"a", target=Compare.VALUE, result=GREATER, value=b"10"), True),
        (Compare(key=b"b", target=Compare.LEASE, result=EQUAL, lease=7), True),
        (Compare(key=b"a", target=Compare.LEASE, result=EQUAL, lease=0), True),
        # A compare ignores a field that does not belong to its target, so this compares the version with 0.
        (Compare(key=b"a", target=Compare.VERSION, result=GREATER, mod_revision=99), True),
        # For a missing key, all numeric fields compare as 0, and every compare of the value fails.
        (Compare(key=b"x", target=Compare.VERSION, result=EQUAL, version=0), True),
        (Compare(key=b"x", target=Compare.CREATE, result=GREATER, create_revision=0), False),
        (Compare(key=b"x", target=Compare.LEASE, result=EQUAL), True),
        (Compare(key=b"x", target=Compare.VALUE, result=EQUAL, value=b""), False),
        (Compare(key=b"x", target=Compare.VALUE, result=NOT_EQUAL, value=b"1"), False),
        # A compare on a range holds only if it holds for every key in the range.
        (Compare(key=b"a", range_end=b"c", target=Compare.MOD, result=GREATER, mod_revision=2), True),
        (Compare(key=b"a", range_end=b"c", target=Compare.MOD, result=GREATER, mod_revision=3), False),
        (Compare(key=b"b", range_end=b"\0", target=Compare.VALUE, result=EQUAL, value=b"5"), True),
        (Compare(key=b"x", range_end=b"z", target=Compare.CREATE, result=EQUAL, create_revision=0), True),
        (Compare(key=b"x", range_end=b"z", target=Compare.VALUE, result=EQUAL), False),
    ],
)
def test_compare_decides_whether_the_txn_succeeds(store: Store, compare: Compare, holds: bool) -> None:
    assert execute_checked(store, TxnRequest(compare=[compare])).succeeded is holds


def test_txn_succeeds_only_if_all_compares_hold(store: Store) -> None:
    true = Compare(key=b"a", target=Compare.VERSION, version=2)
    false = Compare(key=b"a", target=Compare.VERSION, version=3)
    assert execute_checked(store, TxnRequest(compare=[true, true])).succeeded
    assert not execute_checked(store, TxnRequest(compare=[true, false])).succeeded


def test_nested_compares_see_the_state_before_the_txn(store: Store) -> None:
    missing = Compare(key=b"n", target=Compare.VERSION, version=0)
    request = TxnRequest(success=[put(b"n"), nested(put(b"yes"), failure=(put(b"no"),), compare=(missing,))])
    execute_checked(store, request)
    assert store.get(b"yes")
    assert store.get(b"no") is None


# -- execution --------------------------------------------------------------------------------------------------------


def test_txn_writes_share_one_revision_and_later_operations_see_earlier_ones(store: Store) -> None:
    answer = execute_checked(
        store,
        TxnRequest(
            success=[
                get(b"a"),
                put(b"q", b"1", prev_kv=True),
                get(b"\0", b"\0", keys_only=True),
                delete(b"a", prev_kv=True),
                get(b"\0", b"\0", count_only=True),
                delete(b"zz"),
                nested(put(b"b", b"6", prev_kv=True), get(b"q", revision=4)),
            ]
        ),
    )
    assert store.revision == 5
    assert answer.header == ResponseHeader(cluster_id=1, revision=5)
    first, written, listed, deleted, counted, nothing, inner = answer.responses
    # The header of each inner response contains only the store's revision after that operation.
    assert first.response_range.header == ResponseHeader(revision=4)
    assert written.response_put.header == ResponseHeader(revision=5)
    assert not written.response_put.HasField("prev_kv")
    assert [kv.key for kv in listed.response_range.kvs] == [b"a", b"b", b"q"]
    assert deleted.response_delete_range.deleted == 1
    assert deleted.response_delete_range.prev_kvs[0].value == b"2"
    assert counted.response_range.count == 2
    assert nothing.response_delete_range.header == ResponseHeader(revision=5)
    assert nothing.response_delete_range.deleted == 0
    assert inner.response_txn.HasField("header")
    assert inner.response_txn.header == ResponseHeader()
    assert inner.response_txn.succeeded
    assert inner.response_txn.responses[0].response_put.prev_kv.value == b"5"
    assert inner.response_txn.responses[1].response_range.count == 0


@pytest.mark.parametrize("revision", [-1, 0, 4])
def test_operations_of_an_incrementally_executed_txn_see_its_earlier_writes(store: Store, revision: int) -> None:
    txn = Txn(TxnRequest(success=[put(b"c"), get(b"a", b"\0", revision=revision), delete(b"a", b"c", prev_kv=True)]))
    answer = TxnResponse.FromString(whole(run(execute_slices(store, txn, header))))
    keys = [b"a", b"b"] if revision == 4 else [b"a", b"b", b"c"]
    assert [kv.key for kv in answer.responses[1].response_range.kvs] == keys
    assert [kv.key for kv in answer.responses[2].response_delete_range.prev_kvs] == [b"a", b"b"]
    assert store.revision == 5
    assert len(store) == 1


def test_a_txn_that_writes_nothing_does_not_move_the_revision(store: Store) -> None:
    answer = execute_checked(store, TxnRequest(success=[get(b"a"), delete(b"x")]))
    assert answer.header.revision == store.revision == 4
    assert execute_checked(store, TxnRequest()).succeeded


def test_txn_with_2000_operations_executes_in_many_steps(store: Store) -> None:
    keys = [b"%d" % number for number in range(1000)]
    txn = Txn(TxnRequest(success=[each for key in keys for each in (put(key, b"v"), get(key))]))
    assert touches_more(store, txn, 1999)
    assert not touches_more(store, txn, 2000)
    steps = execute_slices(store, txn, lambda revision: b"")
    assert sum(1 for _ in steps) >= 19
    assert store.revision == 5
    again = Txn(TxnRequest(success=[get(key) for key in keys]))
    answer = TxnResponse.FromString(whole(run(execute_slices(store, again, lambda revision: b""))))
    assert [response.response_range.kvs[0].key for response in answer.responses] == keys


@pytest.mark.parametrize("seed", range(20))
def test_parsing_a_txn_incrementally_gives_the_same_result_as_parsing_it_at_once(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvserver.mvcc.txn.SLICE_OPERATIONS", 2)
    monkeypatch.setattr("kvserver.mvcc.txn._SMALL_TXN_BYTES", 10 * seed)
    rng = Random(seed)

    def some(depth: int) -> list[RequestOp]:
        kinds = [put(b"p"), get(b"g"), get(b"g", b"h"), delete(b"d"), delete(b"d", b"e"), RequestOp()]
        operations = rng.choices(kinds[1:3] if rng.random() < 0.3 else kinds, k=rng.randrange(6))
        if depth and rng.random() < 0.7:
            operations.insert(rng.randrange(len(operations) + 1), RequestOp(request_txn=request(depth - 1)))
        return operations

    def request(depth: int) -> TxnRequest:
        compares = [Compare(key=b"c", range_end=rng.choice((b"", b"d"))) for _ in range(rng.randrange(5))]
        return TxnRequest(compare=compares, success=some(depth), failure=some(depth))

    def described(txn: Txn) -> list[object]:
        branches = [
            [described(each) if isinstance(each, Txn) else each for each in branch]
            for branch in (txn.success, txn.failure)
        ]
        summary = [getattr(txn.summary, name) for name in Summary.__slots__ if name != "room"]
        others = [getattr(txn, name) for name in Txn.__slots__ if name not in ("success", "failure", "summary")]
        return [*branches, *summary, *others]

    message = request(3)
    assert described(run(Txn.slices(message))) == described(Txn(message))


def test_incremental_txn_execution_counts_nested_operations_towards_the_per_step_limit(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    operations = [nested(*(nested(put(b"%d" % (10 * row + column))) for column in range(10))) for row in range(50)]
    puts = [0]
    plain = store.put

    def counted(*args: Any) -> bytes | None:
        puts[-1] += 1
        return plain(*args)

    monkeypatch.setattr(store, "put", counted)
    for _ in execute_slices(store, Txn(TxnRequest(success=operations)), lambda revision: b""):
        puts.append(0)
    assert sum(puts) == 500
    assert max(puts) <= SLICE_OPERATIONS


@pytest.mark.parametrize(("txns", "expected"), [(5, False), (7, True)])
def test_txn_is_classified_as_large_by_its_operation_count_including_nested_txns(txns: int, expected: bool) -> None:
    half = [put(b"k", bytes(100))] * 30
    request = TxnRequest(failure=[nested(nested(*half, failure=tuple(half)))] * txns)
    assert is_long(request, request.ByteSize()) is expected


@pytest.mark.parametrize(("txns", "is_short"), [(9, True), (10, False)])
def test_fast_path_txn_parser_declines_a_txn_with_many_nested_operations(txns: int, is_short: bool) -> None:
    request = TxnRequest(failure=[nested(*[get(b"k")] * 100)] * txns)
    assert (Txn.parse_if_short(request.SerializeToString(), 128) is not None) is is_short


def test_consecutive_deletes_in_a_txn_equal_separate_delete_range_calls() -> None:
    keys = [b"%02d" % (number * 7 % 30) for number in range(20)]
    together, separate = Store(), Store()
    for each in (together, separate):
        for number in range(30):
            each.put(b"%02d" % number, b"v")
    deletes = [*keys, keys[0], b"missing", b"01"]
    answer = execute_checked(together, TxnRequest(success=[*map(delete, deletes), get(b"0", b"\0")]))
    with separate.txn():
        counts = [len(separate.delete_range(key)) for key in deletes]
    assert [one.response_delete_range.deleted for one in answer.responses[:-1]] == counts
    assert answer.responses[-1].response_range.count == len(separate)
    assert list(together.snapshot()) == list(separate.snapshot())


def test_failed_compare_runs_the_failure_branch(store: Store) -> None:
    compare = Compare(key=b"a", target=Compare.VERSION, version=9)
    answer = execute_checked(store, TxnRequest(compare=[compare], success=[put(b"s")], failure=[put(b"f")]))
    assert not answer.succeeded
    assert store.get(b"s") is None
    assert store.get(b"f")


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        (get(b"a", revision=5), errors.FutureRevisionError),
        (get(b"a", revision=2), errors.CompactedError),
        (get(b"a", revision=-1), errors.CompactedError),
        (put(b"a", lease=8), errors.LeaseNotFoundError),
        (put(b"x", ignore_value=True), errors.KeyNotFoundError),
        (put(b"x", ignore_lease=True), errors.KeyNotFoundError),
    ],
)
@pytest.mark.parametrize("deep", [False, True])
def test_an_operation_that_cannot_run_fails_the_txn_before_anything_is_written(
    store: Store, operation: RequestOp, error: type[errors.KvError], deep: bool
) -> None:
    run(store.compact(3))
    last = nested(operation) if deep else operation
    with pytest.raises(error):
        execute_checked(store, TxnRequest(success=[put(b"q"), delete(b"b"), last]))
    assert store.revision == 4
    assert store.get(b"q") is None
    assert store.get(b"b")
    # The same invalid operation causes no error in the branch that is not executed.
    execute_checked(store, TxnRequest(success=[put(b"q")], failure=[last]))


def test_txn_put_with_ignore_value_fails_for_a_key_deleted_earlier_in_the_txn(store: Store) -> None:
    execute_checked(
        store, TxnRequest(success=[put(b"a", ignore_value=True, lease=7), put(b"b", b"8", ignore_lease=True)])
    )
    assert store.leases.time_to_live(7, 0, True).keys == [b"a", b"b"]  # type: ignore[attr-defined]
    with pytest.raises(errors.KeyNotFoundError):
        execute_checked(store, TxnRequest(success=[delete(b"a", b"\0"), put(b"b", ignore_value=True)]))
    assert store.revision == 5


def test_txn_put_after_a_delete_of_all_keys_leaves_only_the_new_key(store: Store) -> None:
    execute_checked(store, TxnRequest(success=[delete(b"\0", b"\0"), put(b"b", b"new")]))
    assert len(store) == 1
    assert store.get_at(b"a", 4)


@pytest.mark.parametrize("revision", [1, 0x7E, 0x7F, 0x3FFE, 0x3FFF, 0x1FFFFE, 0x1FFFFF, 0xFFFFFFF])
@pytest.mark.parametrize("fields", [{}, {"prev_kv": True}, {"lease": 7}, {"ignore_value": True}])
def test_txn_put_response_matches_protobuf_serialization(revision: int, fields: dict[str, object]) -> None:
    lessor = Lessor()
    lessor.grant(7, 60)
    store = Store(lessor)
    store.put(b"a", b"1")
    store.revision = revision
    request = TxnRequest(success=[put(b"a", **fields)])
    txn = Txn(request)
    check_txn(txn)
    previous = KeyValue.FromString(body_of(store.get(b"a") or b""))
    inner = PutResponse(header=ResponseHeader(revision=revision + 1))
    if "prev_kv" in fields:
        inner.prev_kv.CopyFrom(previous)
    expected = TxnResponse(
        header=ResponseHeader(cluster_id=1, revision=revision + 1),
        succeeded=True,
        responses=[ResponseOp(response_put=inner)],
    )
    assert execute(store, txn, header) == expected.SerializeToString()
