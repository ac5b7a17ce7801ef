"""Incremental operations never block the event loop: more data takes more steps, and not longer ones.

Work is counted in function calls, so the results do not depend on the machine.
"""

from __future__ import annotations

import sys
from contextlib import contextmanager
from functools import partial
from unittest.mock import Mock

import pytest

from kvserver.mvcc import Store, WatchableStore, compaction
from kvserver.mvcc import watch as watch_module
from kvserver.mvcc.ranges import run
from kvserver.mvcc.records import key_of
from kvserver.mvcc.requests import apply_delete_range_slices, apply_range_slices
from kvserver.mvcc.response_size import response_size_slices
from kvserver.mvcc.txn import Txn
from kvserver.mvcc.txn_execution import execute_slices
from kvserver.proto.rpc_pb2 import Compare, DeleteRangeRequest, RangeRequest, TxnRequest
from tests.kvserver.mvcc.headers import header

pytestmark = pytest.mark.slow

SMALL, FACTOR = 1500, 4
SHORT_STEP_CALLS = 1500
"""The small store is too small to fill some steps, such as the merge of a sorted read."""

EVERYTHING = {"key": b"\0", "range_end": b"\0"}


def keys(count):
    return [b"%05d" % number for number in range(count)]


def write(store, written, per_txn):
    for start in range(0, len(written), per_txn):
        with store.txn():
            for key in written[start : start + per_txn]:
                store.put(key, b"v")


def store_of(count, *, per_txn=1, versions=1):
    store = Store()
    write(store, keys(count) * versions, per_txn)
    return store


def read(count, **fields):
    return apply_range_slices(store_of(count, versions=2), RangeRequest(**EVERYTHING, **fields), header)


def compact(count, per_txn):
    store = store_of(count, per_txn=per_txn, versions=2)
    return store.compact(store.revision)


def compact_range_delete(count):
    store = store_of(count)
    store.delete_range(b"\0", b"\0")
    store.put(b"k", b"v")
    return store.compact(store.revision)


def txn_of(count, shape):
    puts = [{"request_put": {"key": key}} for key in keys(count)]
    return TxnRequest(
        **{
            "puts": {"success": puts},
            "compares": {"compare": [{"key": key, "result": Compare.GREATER} for key in keys(count)]},
            "small txns": {"success": [{"request_txn": {"success": [put]}} for put in puts]},
            "one large txn": {"success": [{"request_txn": {"success": puts}}]},
            "range compare": {"compare": [EVERYTHING | {"result": Compare.GREATER}]},
            "range read": {"success": [{"request_txn": {"success": [{"request_range": EVERYTHING}]}}]},
            "range delete": {"success": [{"request_delete_range": EVERYTHING | {"prev_kv": True}}]},
        }[shape]
    )


def unpack(count, shape):
    return Txn.slices(txn_of(count, shape))


def execute(count, shape):
    return execute_slices(store_of(count), Txn(txn_of(count, shape)), header)


class QuietSink:
    """Accepts events while it is not full, and does no work of its own."""

    is_full = False

    def deliver(self, *_):
        return not self.is_full

    def cancelled(self, *_): ...


def synchronize(watchable):
    while watchable.sync_unsynced():
        yield


def replay_events(count, per_txn=1, is_live=False, **options):
    store = store_of(count)
    watchable = WatchableStore(store)
    first = store.revision + 1
    watch = partial(watchable.new_stream(QuietSink()).watch, b"\0", b"\0", first, **options)
    if is_live:
        watch()
    write(store, keys(count), per_txn or count)
    if not is_live:
        watchable.flush()
        watch()
    return synchronize(watchable)


def serve_watchers(count, event):
    store, sink = store_of(1), QuietSink()
    watchable = WatchableStore(store)
    stream = watchable.new_stream(sink)
    for _ in range(count):
        stream.watch(b"k")
    sink.is_full = event in ("resume", "compaction")
    store.put(b"k", b"v")
    if event != "put":
        run(synchronize(watchable))

    def steps():
        sink.is_full = False
        if event == "resume":
            stream.resume()
        elif event == "close":
            stream.close()
        elif event == "compaction":
            store.put(b"other", b"v")
            store.compact(store.revision)
        yield from synchronize(watchable)

    return steps()


OPERATIONS = {
    "read": read,
    "read of keys": partial(read, keys_only=True),
    "read of the past": lambda count: read(count, revision=count + 1),
    "read in descending order": partial(read, sort_order=RangeRequest.DESCEND),
    "read by value": partial(read, sort_target=RangeRequest.VALUE, limit=10),
    "read by create revision": partial(read, sort_target=RangeRequest.CREATE, min_create_revision=3, limit=300),
    "size of a response": lambda count: response_size_slices(store_of(count), RangeRequest(**EVERYTHING)),
    "delete": lambda count: apply_delete_range_slices(store_of(count), DeleteRangeRequest(**EVERYTHING), header),
    "hash": lambda count: store_of(count, per_txn=3).hash_kv_slices(),
    **{f"compaction of txns of {size} keys": partial(compact, per_txn=size) for size in (1, 2, 200)},
    "compaction of a range delete": compact_range_delete,
    **{
        f"unpacking {shape}": partial(unpack, shape=shape)
        for shape in ("puts", "compares", "small txns", "one large txn")
    },
    **{
        f"txn with {shape}": partial(execute, shape=shape)
        for shape in ("puts", "compares", "small txns", "one large txn", "range compare", "range read", "range delete")
    },
    "old events": replay_events,
    "old events of one txn": partial(replay_events, per_txn=0),
    "old events with previous values": partial(replay_events, prev_kv=True),
    "new events": partial(replay_events, is_live=True),
    "new events of one txn": partial(replay_events, per_txn=0, is_live=True),
    "new events of one txn with previous values": partial(replay_events, per_txn=0, is_live=True, prev_kv=True),
    **{
        f"watchers and a {event}": partial(serve_watchers, event=event)
        for event in ("put", "resume", "close", "compaction")
    },
}


@contextmanager
def counting(calls):
    def count(frame, event, argument):
        if event in ("call", "c_call"):
            calls[-1] += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(previous)


def calls_per_step(steps):
    calls = [0]
    with counting(calls):
        for _ in steps:
            calls.append(0)
    return calls


@pytest.mark.parametrize("name", OPERATIONS)
def test_more_data_takes_more_steps_and_not_longer_ones(name, monkeypatch):
    monkeypatch.setattr(watch_module, "STEP_COST", 200)
    monkeypatch.setattr(watch_module, "FLUSH_MATCHES_MAX", 100)
    small, large = (calls_per_step(OPERATIONS[name](count)) for count in (SMALL, FACTOR * SMALL))
    assert max(large) <= max(1.5 * max(small), SHORT_STEP_CALLS)
    assert 2 * len(small) <= len(large) <= 1.5 * FACTOR * len(small)
    # Each step costs an iteration of the event loop, so a step must handle at least three items on average.
    assert len(large) <= FACTOR * SMALL / 3


@pytest.mark.parametrize("per_txn", [1, 2, 4])
def test_step_of_a_compaction_visits_the_same_number_of_records_in_txns_of_any_size(per_txn, monkeypatch):
    visit = Mock(side_effect=key_of)
    monkeypatch.setattr(compaction, "key_of", visit)
    visited = [visit.call_count for _ in compact(2 * compaction.SLICE_RECORDS, per_txn)]
    assert visited[:3] == [number * compaction.SLICE_RECORDS for number in (1, 2, 3)]
