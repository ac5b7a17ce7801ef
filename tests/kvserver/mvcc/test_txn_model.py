"""Random nested txns, in one step and incrementally, against a reference model that is written for clarity."""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import combinations, islice
from random import Random

import pytest

from kvserver import errors, limits
from kvserver.lease import Lessor
from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.mvcc.records import decode
from kvserver.mvcc.txn import Txn, check_txn
from kvserver.mvcc.txn_execution import execute, execute_slices
from kvserver.mvcc.txn_pruning import prune
from kvserver.node.core.transport import whole
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.kv_pb2 import KeyValue
from tests.kvserver.mvcc.reference_model import ReferenceModel, holds

KEYS = [bytes([letter]) for letter in b"abcdefghijkl"]
LEASE, MISSING_LEASE = 2**62 + 7, 8
FIELDS = ("version", "create_revision", "mod_revision", "value", "lease")
RESULTS = (operator.eq, operator.gt, operator.lt, operator.ne)


def random_txn(rng: Random, revision: int, depth: int = 3, *, writes: bool = True) -> pb.TxnRequest:
    def end() -> bytes:
        return rng.choice([*KEYS, b"\0", b"\0"]) if rng.random() < 0.15 else b""

    def compare() -> pb.Compare:
        target = rng.randrange(5)
        recent = revision - rng.randrange(9)
        operand = (rng.randrange(3), rng.choice([0, recent]), recent, b"v", LEASE)[target]
        fields = {FIELDS[target]: operand}
        return pb.Compare(key=rng.choice(KEYS), range_end=end(), target=target, result=rng.randrange(4), **fields)

    def operation() -> pb.RequestOp:
        key, prev_kv = rng.choice(KEYS), rng.random() < 0.3
        (kind,) = rng.choices(["get", "txn", "put", "delete"], [2, 3 * bool(depth), 3 * writes, writes])
        if kind == "txn":
            return pb.RequestOp(request_txn=random_txn(rng, revision, depth - 1, writes=writes))
        if kind == "get":
            at = max(0, revision + 1 - rng.randrange(8)) if rng.random() < 0.1 else 0
            options = {"revision": at, "keys_only": rng.random() < 0.2}
            return pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=end(), **options))
        if kind == "delete":
            return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=end(), prev_kv=prev_kv))
        value = rng.choice([b"v", b"w" * 110, b"x" * 200])
        rare = [{"ignore_value": True}, {"ignore_lease": True}, {"lease": MISSING_LEASE}]
        (fields,) = rng.choices([{"value": value}, {"lease": LEASE}, *rare], [12, 6, 1, 1, 1])
        return pb.RequestOp(request_put=pb.PutRequest(key=key, prev_kv=prev_kv, **fields))

    return pb.TxnRequest(
        compare=[compare() for _ in range(rng.randrange(3))],
        success=[operation() for _ in range(rng.randrange(4))],
        failure=[operation() for _ in range(rng.randrange(3))],
    )


def leaves(operation: pb.RequestOp) -> Iterator[pb.RequestOp]:
    if operation.HasField("request_txn"):
        for inner in (*operation.request_txn.success, *operation.request_txn.failure):
            yield from leaves(inner)
    else:
        yield operation


def overwrites(writer: pb.RequestOp, putter: pb.RequestOp, *, deletes: bool) -> bool:
    """Return whether ``writer`` puts, or with ``deletes`` also deletes, a key that ``putter`` puts."""
    keys = [leaf.request_put.key for leaf in leaves(putter) if leaf.HasField("request_put")]
    for leaf in leaves(writer):
        if leaf.request_put.key in keys:
            return True
        key, end = leaf.request_delete_range.key, leaf.request_delete_range.range_end
        if deletes and key and end != b"\0" and any(holds(key, end, name) for name in keys):
            return True
    return False


def has_duplicates(txn: pb.TxnRequest) -> bool:
    """Apply etcd's rule to each pair of operations. It misses a nested delete that follows a nested put."""
    for branch in (txn.success, txn.failure):
        for first, second in combinations(branch, 2):
            are_nested = first.HasField("request_txn") and second.HasField("request_txn")
            if overwrites(first, second, deletes=True) or overwrites(second, first, deletes=not are_nested):
                return True
        if any(has_duplicates(each.request_txn) for each in branch if each.HasField("request_txn")):
            return True
    return False


class Model(ReferenceModel):
    """Runs txns on the twin, and rolls back those that fail."""

    def txn(self, txn: pb.TxnRequest) -> pb.TxnResponse:
        count = len(self.versions)
        self.begin()
        self.read_errors: list[errors.KvError] = []
        try:
            response = self._txn(txn)
            # Read errors are raised last, because the error of a put takes precedence.
            if self.read_errors:
                raise self.read_errors[0]
        except errors.KvError:
            del self.versions[count:]
            raise
        self.end()
        response.header.revision = self.revision
        return response

    def _txn(self, txn: pb.TxnRequest) -> pb.TxnResponse:
        succeeded = all(map(self._holds, txn.compare))
        responses = [self._operation(operation) for operation in (txn.success if succeeded else txn.failure)]
        return pb.TxnResponse(header={}, succeeded=succeeded, responses=responses)

    def _holds(self, compare: pb.Compare) -> bool:
        field = FIELDS[compare.target]
        kvs = self.range(compare.key, compare.range_end, self.revision)
        if not kvs and field == "value":
            return False
        return all(RESULTS[compare.result](getattr(kv, field), getattr(compare, field)) for kv in kvs or [KeyValue()])

    def _operation(self, operation: pb.RequestOp) -> pb.ResponseOp:
        if operation.HasField("request_txn"):
            return pb.ResponseOp(response_txn=self._txn(operation.request_txn))
        if operation.HasField("request_put"):
            return pb.ResponseOp(response_put=self._put(operation.request_put))
        if operation.HasField("request_range"):
            return pb.ResponseOp(response_range=self._range(operation.request_range))
        request = operation.request_delete_range
        gone = self.delete(request.key, request.range_end)
        previous: Sequence[KeyValue] = gone if request.prev_kv else []
        response = pb.DeleteRangeResponse(header={"revision": self.present}, deleted=len(gone), prev_kvs=previous)
        return pb.ResponseOp(response_delete_range=response)

    def _put(self, request: pb.PutRequest) -> pb.PutResponse:
        old = self.at(request.key, self.present)
        if old is None and (request.ignore_value or request.ignore_lease):
            raise errors.KeyNotFoundError
        if request.lease == MISSING_LEASE:
            raise errors.LeaseNotFoundError
        value = old.value if old and request.ignore_value else request.value
        self.put(request.key, value, old.lease if old and request.ignore_lease else request.lease)
        return pb.PutResponse(header={"revision": self.present}, prev_kv=old if request.prev_kv else None)

    def _range(self, request: pb.RangeRequest) -> pb.RangeResponse:
        if request.revision > self.revision:
            self.read_errors.append(errors.FutureRevisionError())
        elif 0 < request.revision < self.compacted:
            self.read_errors.append(errors.CompactedError())
        kvs = self.range(request.key, request.range_end, request.revision or self.present)
        response = pb.RangeResponse(header={"revision": self.present}, kvs=kvs, count=len(kvs))
        for kv in response.kvs if request.keys_only else ():
            kv.value = b""
        return response


def header(revision: int) -> bytes:
    return pb.TxnResponse(header={"revision": revision}).SerializeToString()


def new_store() -> tuple[Store, Lessor]:
    lessor = Lessor()
    lessor.grant(LEASE, 60)
    return Store(lessor), lessor


@pytest.mark.parametrize("seed", range(4))
def test_random_nested_txns_agree_with_the_reference_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvserver.mvcc.txn_execution.BATCH_OPERATIONS", 1 + 2 * seed)
    monkeypatch.setattr("kvserver.mvcc.txn._SMALL_TXN_BYTES", 50 * seed)
    monkeypatch.setattr("kvserver.mvcc.txn_execution._JOINED_BYTES_MAX", 200 * seed)
    rng, model = Random(seed), Model()
    (direct, _), (sliced, _), (silent, _), (pruned, _) = replicas = [new_store() for _ in range(4)]
    seen: Counter[object] = Counter()
    for number in range(1, 300):
        request = random_txn(rng, model.revision)
        txn = Txn(request)
        if has_duplicates(request):
            seen[errors.DuplicateKeyError] += 1
            with pytest.raises(errors.DuplicateKeyError):
                check_txn(txn)
            continue
        check_txn(txn)
        steps = execute_slices(sliced, run(Txn.slices(request)), header)
        unanswered = Txn(request)
        if unanswered.summary.is_plain:
            unanswered.drop_reads()
        try:
            expected = model.txn(request).SerializeToString()
        except errors.KvError as error:
            seen[type(error)] += 1
            with pytest.raises(type(error)):
                execute(direct, txn, header)
            with pytest.raises(type(error)):
                run(steps)
            with pytest.raises(type(error)):
                execute(silent, unanswered, header, responds=False)
            with pytest.raises(type(error)):
                execute(pruned, prune(pruned, request), header, responds=False)
        else:
            execute(pruned, prune(pruned, request), header, responds=False)
            execute(silent, unanswered, header, responds=False)
            assert whole(execute(direct, txn, header)) == whole(run(steps)) == expected
        kvs = model.range(b"\0", b"\0", model.revision)
        for store, lessor in replicas:
            assert [decode(record) for record in store.range(b"\0", b"\0").kvs] == kvs
            assert sorted(lessor.keys(LEASE)) == [kv.key for kv in kvs if kv.lease]
            if number % 10 == 0 and model.revision - 2 > store.compact_revision:
                run(store.compact(model.revision - 2))
        model.compacted = direct.compact_revision
    assert list(direct.snapshot()) == list(sliced.snapshot()) == list(silent.snapshot()) == list(pruned.snapshot())
    assert model.revision > 30
    assert len(seen) >= 3, seen


def test_pruning_gives_up_only_if_the_chosen_path_is_too_large_for_one_step() -> None:
    store, _ = new_store()
    keys = [b"q/%d" % number for number in range(limits.APPLY_KEYS_AT_ONCE + 1)]
    for key in keys:
        store.put(key, b"")
    puts = [{"request_put": {"key": key}} for key in keys]
    queue = {"key": b"q/", "range_end": b"q0"}
    reading = {"request_txn": {"compare": [queue], "failure": [{"request_range": queue}]}}
    assert prune(store, pb.TxnRequest(success=[reading, puts[0]], failure=puts)).success == [pb.PutRequest(key=b"q/0")]
    assert prune(store, pb.TxnRequest(success=puts)) is None
    assert prune(store, pb.TxnRequest(compare=[queue], success=puts[:1])) is None


def test_pruning_searches_a_txn_for_writes_once_for_all_of_its_range_compares() -> None:
    store, _ = new_store()
    queue = {"key": b"q/", "range_end": b"q0"}
    reads = [{"request_range": queue}] * 30
    pruned = prune(store, pb.TxnRequest(compare=[queue] * 30, success=[*reads, {"request_put": {"key": b"a"}}]))
    # Pruning would exceed the budget of one step if it searched the operations for a write once per compare.
    assert pruned is not None
    assert pruned.success == [pb.PutRequest(key=b"a")]


def test_pruned_txn_still_fails_for_a_nested_read_at_a_future_revision() -> None:
    store, _ = new_store()
    reading = {"compare": [{"key": b"a", "range_end": b"z"}], "success": [{"request_range": {"revision": 9}}]}
    request = pb.TxnRequest(success=[{"request_txn": reading}, {"request_put": {"key": b"a"}}])
    with pytest.raises(errors.FutureRevisionError):
        execute(store, prune(store, request), header, responds=False)


def test_dropping_reads_keeps_only_the_ranges_that_decide_or_make_writes() -> None:
    queue = {"key": b"q/", "range_end": b"q0"}
    reading = {"request_txn": {"compare": [queue], "failure": [{"request_range": queue}]}}
    join = Txn(pb.TxnRequest(success=[reading, {"request_range": queue}, {"request_put": {"key": b"q/1"}}]))
    join.drop_reads()
    assert (join.has_ranges, join.success) == (False, [pb.PutRequest(key=b"q/1")])
    deleting = {"request_txn": {"compare": [queue], "success": [reading, {"request_delete_range": queue}]}}
    clear = Txn(pb.TxnRequest(failure=[deleting]))
    clear.drop_reads()
    assert clear.summary.ranges == [pb.Compare(**queue), pb.DeleteRangeRequest(**queue)]


@pytest.mark.parametrize("seed", range(3))
def test_incremental_read_only_txn_ignores_concurrent_writes_and_compactions(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvserver.mvcc.txn_execution.BATCH_OPERATIONS", 1 + 4 * seed)
    rng, (store, _) = Random(seed), new_store()
    for _ in range(40):
        # The negative revision makes all generated reads use the current revision, and none a historical one.
        txn = Txn(random_txn(rng, -10, writes=False))
        expected = whole(execute(store, txn, header))
        steps = execute_slices(store, txn, header)
        try:
            while True:
                next(steps)
                store.delete_range(rng.choice(KEYS))
                store.put(rng.choice(KEYS), b"v", rng.choice([0, LEASE]))
                # Run only a few steps, because the compaction cannot finish while the txn pins its revision.
                list(islice(store.compact(store.revision), 5))
        except StopIteration as stop:
            response = whole(stop.value)
        assert response == expected
