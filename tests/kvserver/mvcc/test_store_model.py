"""The store and its watchers against the dumb twin, under every order of operations hypothesis can think of."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kvserver import errors
from kvserver.lease import Lessor
from kvserver.mvcc import (
    RangeOptions,
    RangeResult,
    Store,
    WatchableStore,
    WatchStream,
    compaction,
    hashing,
    ordered_keys,
    revision_log,
    snapshot,
    txn_execution,
)
from kvserver.mvcc import store as store_module
from kvserver.mvcc import watch as watch_module
from kvserver.mvcc.ranges import run
from kvserver.mvcc.records import decode
from kvserver.mvcc.requests import SerializedResponse
from kvserver.mvcc.txn import Txn, check_txn
from kvserver.mvcc.txn_execution import execute, execute_slices
from kvserver.node.core.transport import whole
from kvserver.proto.kv_pb2 import Event, KeyValue
from kvserver.proto.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from tests.kvserver.mvcc.reference_model import ReferenceModel, holds
from tests.kvserver.mvcc.sinks import Sink

pytestmark = pytest.mark.slow

Request = PutRequest | DeleteRangeRequest | RangeRequest
LEASES = (7, 8)
KEYS = [b"a", b"aa", b"b", b"c", b"d"]
keys = st.sampled_from(KEYS)
ends = st.sampled_from([b"", b"", b"\0", b"b", b"c", b"e"])
values = st.sampled_from([b"", b"x", b"y" * 200])
leases = st.sampled_from((0, 0, *LEASES))
writes = st.one_of(
    st.tuples(st.just("put"), keys, values, leases),
    st.tuples(st.just("delete"), keys, ends, st.just(0)),
)
backs = st.integers(0, 12)
requests = st.one_of(
    st.builds(PutRequest, key=keys, value=values, lease=leases, prev_kv=st.booleans()),
    st.builds(DeleteRangeRequest, key=keys, range_end=ends, prev_kv=st.booleans()),
    st.builds(RangeRequest, key=keys, range_end=ends),
)
branches = st.lists(requests, max_size=3)
compares = st.builds(
    Compare,
    key=keys,
    target=st.just(Compare.VERSION),
    result=st.sampled_from([Compare.EQUAL, Compare.GREATER]),
    version=st.integers(0, 2),
)


@pytest.fixture(autouse=True, scope="module")
def _small_slices() -> Iterator[None]:
    """Make every slice, chunk and bucket so small that a handful of keys takes many."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(compaction, "SLICE_RECORDS", 2)
        patch.setattr(compaction, "TRIM_BATCH_KEYS", 3)
        patch.setattr(txn_execution, "SLICE_OPERATIONS", 1)
        patch.setattr(hashing, "SLICE_RECORDS", 2)
        patch.setattr(revision_log, "LONG_ENTRY", 1)
        patch.setattr(revision_log, "CHUNK_ENTRIES", 4)
        patch.setattr(store_module, "CHUNK_ENTRIES", 4)
        patch.setattr(store_module, "SLICE_KEYS", 2)
        patch.setattr(ordered_keys, "LOAD", 2)
        patch.setattr(snapshot, "BLOCK_BYTES", 100)
        patch.setattr(watch_module, "STEP_COST", 5)
        patch.setattr(watch_module, "FLUSH_MATCHES_MAX", 3)
        patch.setattr(watch_module, "SYNC_MATCHES", 6)
        patch.setattr(watch_module, "SYNC_WATCHERS", 2)
        yield


@dataclass
class Watch:
    """What a watcher asked for, and where."""

    stream: WatchStream
    sink: Sink
    watch_id: int
    key: bytes
    end: bytes
    first: int
    prev_kv: bool
    filters: tuple[int, ...]


def lessor() -> Lessor:
    made = Lessor()
    for lease in LEASES:
        made.grant(lease, 60)
    return made


class StoreMachine(RuleBasedStateMachine):
    """Two replicas and the twin; replica B compacts at other times and is restored from A's snapshots."""

    def __init__(self) -> None:
        super().__init__()
        self.twin = ReferenceModel()
        self.a = Store(lessor())
        self.b = Store(lessor())
        self.watchable = WatchableStore(self.a)
        self.sinks: list[tuple[WatchStream, Sink]] = []
        self.watches: list[Watch] = []
        self.jobs: list[Generator[None, None, None]] = []
        self.jobs_b: list[Generator[None, None, None]] = []
        self.pinned: list[tuple[Generator[None, None, RangeResult], list[KeyValue]]] = []
        self.reading: list[Iterator[None]] = []
        for _ in range(2):
            sink = Sink()
            self.sinks.append((self.watchable.new_stream(sink), sink))

    # -- writes -------------------------------------------------------------------------------------------------------

    @rule(changes=st.lists(writes, min_size=1, max_size=4))
    def write(self, changes: list[tuple[str, bytes, bytes, int]]) -> None:
        self.twin.begin()
        for replica in (self.a, self.b):
            replica.begin()
        put: set[bytes] = set()
        for kind, key, argument, lease in changes:
            if kind == "put" and key in put:
                # A txn may put each key at most once.
                continue
            if kind == "put":
                put.add(key)
                self.twin.put(key, argument, lease)
                self.a.put(key, argument, lease)
                self.b.put(key, argument, lease)
            else:
                gone = self.twin.delete(key, argument)
                assert [decode(record) for record in self.a.delete_range(key, argument)] == gone
                self.b.delete_range(key, argument)
        self.twin.end()
        assert self.a.end() == self.b.end() == self.twin.revision

    @rule(conditions=st.lists(compares, max_size=2), success=branches, failure=branches)
    def txn(self, conditions: list[Compare], success: list[Request], failure: list[Request]) -> None:
        txn = Txn(TxnRequest(compare=conditions, success=map(operation, success), failure=map(operation, failure)))
        if meets_itself(success) or meets_itself(failure):
            with pytest.raises(errors.DuplicateKeyError):
                check_txn(txn)
            return
        check_txn(txn)
        before = self.twin.revision
        versions = {kv.key: kv.version for kv in self.twin.range(b"\0", b"\0", before)}
        succeeded = all(
            versions.get(compare.key, 0) > compare.version
            if compare.result == Compare.GREATER
            else versions.get(compare.key, 0) == compare.version
            for compare in conditions
        )
        self.twin.begin()
        responses = [self.response(request) for request in (success if succeeded else failure)]
        self.twin.end()
        header = ResponseHeader(revision=self.twin.revision)
        expected = TxnResponse(header=header, succeeded=succeeded, responses=responses)
        assert TxnResponse.FromString(whole(execute(self.a, txn, framed_header))) == expected
        for _ in self.answering(execute_slices(self.b, txn, framed_header), expected):
            self.reads_as_before(before)

    def answering(self, steps: Generator[None, None, SerializedResponse], expected: TxnResponse) -> Iterator[None]:
        """Take the steps of a txn, and check the answer."""
        answer = yield from steps
        assert TxnResponse.FromString(whole(answer)) == expected

    def reads_as_before(self, revision: int) -> None:
        """Check that nothing can be seen of a txn that replica B has not finished."""
        kvs = self.twin.range(b"\0", b"\0", revision)
        assert self.b.revision == revision
        assert [decode(record) for record in self.b.range(b"\0", b"\0").kvs] == kvs
        assert self.b.range(b"\0", b"\0", RangeOptions(limit=1)).count == len(kvs)
        assert self.b.range(b"\0", b"\0", RangeOptions(count_only=True)).count == len(kvs)
        there = {kv.key: kv for kv in kvs}
        for key in KEYS:
            wanted = [there[key]] if key in there else []
            record = self.b.get(key)
            assert ([] if record is None else [decode(record)]) == wanted
            assert [decode(record) for record in self.b.range(key).kvs] == wanted
        copy = Store.restore(list(self.b.snapshot()))
        assert [decode(record) for record in copy.range(b"\0", b"\0").kvs] == kvs

    def response(self, request: Request) -> ResponseOp:
        """Run one request of a txn on the twin."""
        twin = self.twin
        if isinstance(request, PutRequest):
            replaced = twin.at(request.key, twin.revision + 1)
            twin.put(request.key, request.value, request.lease)
            header = ResponseHeader(revision=twin.present)
            return ResponseOp(response_put=PutResponse(header=header, prev_kv=replaced if request.prev_kv else None))
        if isinstance(request, DeleteRangeRequest):
            gone = twin.delete(request.key, request.range_end)
            header = ResponseHeader(revision=twin.present)
            prev_kvs = gone if request.prev_kv else []
            return ResponseOp(
                response_delete_range=DeleteRangeResponse(header=header, deleted=len(gone), prev_kvs=prev_kvs)
            )
        kvs = twin.range(request.key, request.range_end, twin.revision + 1)
        header = ResponseHeader(revision=twin.present)
        return ResponseOp(response_range=RangeResponse(header=header, kvs=kvs, count=len(kvs)))

    @rule(key=keys, value=values, lease=leases)
    def put(self, key: bytes, value: bytes, lease: int) -> None:
        before = self.twin.at(key, self.twin.revision)
        self.twin.begin()
        self.twin.put(key, value, lease)
        self.twin.end()
        replaced = self.a.put(key, value, lease)
        self.b.put(key, value, lease)
        assert (None if replaced is None else decode(replaced)) == before

    # -- reads --------------------------------------------------------------------------------------------------------

    @rule(key=keys, end=ends, back=backs, limit=st.integers(0, 3))
    def read(self, key: bytes, end: bytes, back: int, limit: int) -> None:
        revision = max(1, self.twin.revision - back)
        options = RangeOptions(revision=revision, limit=limit)
        if revision < self.twin.compacted:
            try:
                self.a.range(key, end, options)
            except errors.CompactedError:
                return
            raise AssertionError("read below the compact revision")
        expected = self.twin.range(key, end, revision)
        result = self.a.range(key, end, options)
        assert [decode(record) for record in result.kvs] == (expected[:limit] if limit else expected)
        assert result.count == len(expected)
        assert result.more == (0 < limit < len(expected))

    @rule(back=backs)
    def begin_pinned_read(self, back: int) -> None:
        revision = self.twin.revision - back
        if revision < max(1, self.twin.compacted):
            return
        expected = self.twin.range(b"\0", b"\0", revision)
        if len(self.a._order) <= 2:
            # The read would finish in a single step, so it would never hold a pin between steps.
            return
        reader = self.a.range_slices(b"\0", b"\0", RangeOptions(revision=revision))
        next(reader)
        self.pinned.append((reader, expected))

    @precondition(lambda self: self.pinned)
    @rule()
    def end_pinned_read(self) -> None:
        reader, expected = self.pinned.pop(0)
        assert [decode(record) for record in run(reader).kvs] == expected

    @rule(reads=st.lists(st.builds(RangeRequest, key=keys, range_end=ends), min_size=1, max_size=3))
    def begin_reading_txn(self, reads: list[Request]) -> None:
        """Read in slices what is there now, while it changes and is compacted."""
        header = ResponseHeader(revision=self.twin.revision)
        self.twin.begin()
        expected = TxnResponse(header=header, succeeded=True, responses=map(self.response, reads))
        txn = Txn(TxnRequest(success=map(operation, reads)))
        steps = self.answering(execute_slices(self.a, txn, framed_header), expected)
        if next(steps, steps) is None:
            self.reading.append(steps)

    @precondition(lambda self: self.reading)
    @rule()
    def end_reading_txn(self) -> None:
        for _ in self.reading.pop(0):
            pass

    # -- compaction ---------------------------------------------------------------------------------------------------

    @rule(back=backs)
    def compact(self, back: int) -> None:
        revision = self.twin.revision - back
        if revision <= self.twin.compacted or revision < 1:
            return
        self.twin.compacted = revision
        self.jobs.append(self.a.compact(revision))
        self.jobs_b.append(self.b.compact(revision))

    @precondition(lambda self: self.jobs)
    @rule(steps=st.integers(1, 6))
    def remove(self, steps: int) -> None:
        step(self.jobs, steps)

    @precondition(lambda self: self.jobs_b)
    @rule(steps=st.integers(1, 6))
    def remove_b(self, steps: int) -> None:
        step(self.jobs_b, steps)

    # -- hashes and snapshots -----------------------------------------------------------------------------------------

    @rule(back=backs)
    def replicas_hash_alike(self, back: int) -> None:
        revision = self.twin.revision - back
        if revision > max(self.twin.compacted, 0):
            assert self.a.hash_kv(revision) == self.b.hash_kv(revision)

    @rule(changes=st.lists(st.tuples(keys, values), max_size=3))
    def restore(self, changes: list[tuple[bytes, bytes]]) -> None:
        taken = self.a.snapshot()
        revision = self.twin.revision
        before = self.a.hash_kv()
        for key, value in changes:
            self.put(key, value, 0)
        made = lessor()
        self.b = Store.restore(list(taken), made)
        made.restore(made.snapshot(), self.b.leased_keys())
        assert self.b.hash_kv() == before
        assert self.b.revision == revision
        resumed = self.b.resume_compaction()
        self.jobs_b = [] if resumed is None else [resumed]
        for key, value in changes:
            self.b.put(key, value, 0)

    # -- watching -----------------------------------------------------------------------------------------------------

    @precondition(lambda self: len(self.watches) < 8)
    @rule(
        which=st.integers(0, 1),
        key=keys,
        end=ends,
        back=st.integers(-3, 12),
        prev_kv=st.booleans(),
        filters=st.sampled_from([(), (), (0,), (1,)]),
    )
    def watch(self, which: int, key: bytes, end: bytes, back: int, prev_kv: bool, filters: tuple[int, ...]) -> None:
        if end not in (b"", b"\0") and end <= key:
            return
        stream, sink = self.sinks[which]
        start = 0 if back == 12 else max(1, self.twin.revision - back)
        watch_id, first = stream.watch(key, end, start, prev_kv=prev_kv, filters=filters)
        assert first == (start or self.twin.revision + 1)
        self.watches.append(Watch(stream, sink, watch_id, key, end, first, prev_kv, filters))

    @precondition(lambda self: self.watches)
    @rule(data=st.data())
    def cancel(self, data: st.DataObject) -> None:
        watch = data.draw(st.sampled_from(self.watches))
        self.watches.remove(watch)
        gone = watch.watch_id in [watch_id for watch_id, _, _ in watch.sink.cancellations]
        assert watch.stream.cancel(watch.watch_id) is not gone

    @rule(which=st.integers(0, 1), full=st.booleans())
    def fill(self, which: int, full: bool) -> None:
        stream, sink = self.sinks[which]
        sink.full = full
        if not full:
            stream.resume()

    @rule()
    def flush(self) -> None:
        self.watchable.flush()

    @rule()
    def sync(self) -> None:
        self.watchable.sync_unsynced()

    @rule(which=st.integers(0, 1))
    def progress(self, which: int) -> None:
        stream, sink = self.sinks[which]
        if stream.request_progress():
            revision = sink.reports[-1][1]
            assert sink.reports[-1][0] == -1
            for watch in self.watches:
                if watch.stream is stream and watch.watch_id in stream.watchers:
                    self.complete(watch, revision)

    # -- invariants ---------------------------------------------------------------------------------------------------

    def expected(self, watch: Watch, last: int) -> list[Event]:
        wanted = self.twin.events(watch.key, watch.end, watch.first, last, watch.prev_kv)
        return [event for event in wanted if event.type not in watch.filters]

    def complete(self, watch: Watch, revision: int) -> None:
        """Check that a watcher got exactly what it should have up to a revision, and nothing after."""
        got = [event for event in watch.sink.events(watch.watch_id) if event.kv.mod_revision <= revision]
        wanted = self.expected(watch, revision)
        assert len(got) == len(wanted)
        for have, want in zip(got, wanted, strict=True):
            if want.HasField("prev_kv") and not have.HasField("prev_kv"):
                # The previous value was compacted before the event was delivered.
                want.ClearField("prev_kv")
                assert want.kv.mod_revision - 1 < self.twin.compacted
            assert have == want

    @invariant()
    def watchers_got_a_prefix(self) -> None:
        for watch in self.watches:
            deliveries = watch.sink.deliveries.get(watch.watch_id, [])
            last = 0
            for revision, events in deliveries:
                assert events[0].kv.mod_revision > last, "a revision was split"
                last = revision
            self.complete(watch, last)

    @invariant()
    def counts_agree(self) -> None:
        assert len(self.a) == len(self.a._live) == len(self.a._order)
        assert list(self.a._order) == sorted(self.a._live)
        assert list(self.a._deleted) == sorted(set(self.a._history) - set(self.a._live))

    def teardown(self) -> None:
        """Let everything come to rest: everybody has everything, and nothing is kept that need not be."""
        for reader, _ in self.pinned:
            reader.close()
        while self.reading:
            self.end_reading_txn()
        # Deliver the pending watch events first, because a compaction waits for them.
        self.settle()
        for jobs in (self.jobs, self.jobs_b):
            for job in jobs:
                for _ in job:
                    pass
        for stream, sink in self.sinks:
            sink.full = False
            stream.resume()
        self.settle()
        for watch in self.watches:
            cancelled = [item for item in watch.sink.cancellations if item[0] == watch.watch_id]
            if cancelled:
                assert cancelled[0][1] > watch.first
            else:
                self.complete(watch, self.twin.revision)
        if self.twin.revision > max(self.twin.compacted, 0):
            assert self.a.hash_kv() == self.b.hash_kv()
        if self.twin.compacted >= self.twin.revision:
            kept = [record for _, entry in self.a.log.items(0, 1 << 40) for record in members(entry)]
            # All records of the compact revision are kept, even those of a key that one txn both put and deleted.
            live = [record for record in kept if record in self.a._live.values()]
            assert sorted(live) == sorted(self.a._live.values())
            assert all(decode(record).mod_revision == self.twin.compacted for record in kept if record not in live)
        for store in (self.a, self.b):
            attached = {key: lease for lease in LEASES for key in store.leases.time_to_live(lease, 0, True).keys}
            wanted = {kv.key: kv.lease for kv in self.twin.range(b"\0", b"\0", self.twin.revision) if kv.lease}
            assert attached == wanted
        self.sizes()

    def settle(self) -> None:
        while self.watchable.sync_unsynced():
            pass

    def sizes(self) -> None:
        for store in (self.a, self.b):
            kept = [record for _, entry in store.log.items(0, 1 << 40) for record in members(entry)]
            assert store.size_bytes == sum(map(len, kept))
            assert store.history_bytes == store.size_bytes - sum(map(len, store._live.values()))
            assert store.history_records == len(kept) - len(store)
            assert store.live_key_bytes == sum(map(len, store._live))
            assert store.history_key_bytes == sum(map(len, store._history))


def operation(request: Request) -> RequestOp:
    if isinstance(request, PutRequest):
        return RequestOp(request_put=request)
    if isinstance(request, DeleteRangeRequest):
        return RequestOp(request_delete_range=request)
    return RequestOp(request_range=request)


def meets_itself(branch: list[Request]) -> bool:
    """Whether a branch puts a key twice, or puts and deletes it; deletes without an end do not count."""
    puts = [request.key for request in branch if isinstance(request, PutRequest)]
    deletes = [request for request in branch if isinstance(request, DeleteRangeRequest) and request.range_end != b"\0"]
    return len(set(puts)) < len(puts) or any(holds(gone.key, gone.range_end, key) for gone in deletes for key in puts)


def framed_header(revision: int) -> bytes:
    body = ResponseHeader(revision=revision).SerializeToString()
    return b"\x0a" + bytes((len(body),)) + body


def members(entry: object) -> list[bytes]:
    return [record for record in entry if record is not None] if isinstance(entry, tuple) else [entry]  # type: ignore


def step(jobs: list[Generator[None, None, None]], steps: int) -> None:
    for _ in range(steps):
        try:
            next(jobs[0])
        except StopIteration:
            jobs.pop(0)
            return


StoreMachine.TestCase.settings = settings(
    max_examples=150,
    stateful_step_count=40,
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
TestStore = StoreMachine.TestCase


def test_reference_model_key_matching_handles_single_keys_open_ranges_and_exclusive_ends() -> None:
    assert holds(b"a", b"", b"a")
    assert not holds(b"a", b"", b"aa")
    assert holds(b"a", b"\0", b"zz")
    assert not holds(b"a", b"b", b"b")
