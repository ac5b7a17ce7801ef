"""Ranges in the past: exact whatever happens between their steps, at the cost of what is returned and has changed."""

import gc
import random
import sys

import pytest

from kvserver.mvcc import RangeOptions, Store, compaction, ordered_keys, reader, revision_log
from kvserver.mvcc import store as store_module
from kvserver.mvcc.records import decode
from kvserver.proto.rpc_pb2 import RangeRequest

KEYS = [b"%02d" % number for number in range(40)]
FIELDS = ["key", "version", "create_revision", "mod_revision", "value"]


def walked(store, start, end, options):
    """Return the answer by a look at every key."""
    revision = options.revision or store.revision
    records = [store.get_at(key, revision) for key in KEYS if start <= key and (end == b"\0" or key < end)]
    kvs = [decode(record) for record in records if record is not None]
    count = len(kvs)
    if options.count_only:
        return [], count, False
    kvs = [kv for kv in kvs if options.min_mod_revision <= kv.mod_revision <= (options.max_mod_revision or revision)]
    kvs = [kv for kv in kvs if kv.create_revision >= options.min_create_revision]
    field = FIELDS[options.sort_target]
    kvs.sort(key=lambda kv: getattr(kv, field), reverse=options.sort_order == RangeRequest.DESCEND)
    return kvs[: options.limit or None], count, 0 < options.limit < len(kvs)


def checked_read(store, rng):
    def recent(oldest):
        return max(1, oldest, store.revision - rng.choice([0, 1, 2, 5, 30]))

    start, end = rng.choice(KEYS[:25]), rng.choice([b"\0", *KEYS[15:]])
    options = RangeOptions(
        limit=rng.choice([0, 1, 2, 7]),
        revision=rng.choice([0, recent(store.compact_revision)]),
        sort_order=rng.randrange(3),
        sort_target=rng.choice([0, 0, rng.randrange(5)]),
        count_only=rng.random() < 0.1,
        **{
            name: recent(1)
            for name in ("min_mod_revision", "max_mod_revision", "min_create_revision")
            if rng.random() < 0.2
        },
    )
    expected = walked(store, start, end, options)
    result = yield from store.range_slices(start, end, options)
    assert ([decode(record) for record in result.kvs], result.count, result.more) == expected, options


def writes(store, rng):
    for key in rng.sample(KEYS, rng.choice([1, 1, 2, 8])):
        if rng.random() < 0.75:
            store.put(key, b"%d" % rng.randrange(3))
        else:
            store.delete_range(key, rng.choice([b"", b"%02d" % (int(key) + 4)]))
        if rng.random() < 0.5:
            yield
        if rng.random() < 0.1:
            before = RangeOptions(revision=store.revision, limit=1)
            assert store.range(b"0", b"\0", before).count == walked(store, b"0", b"\0", before)[1]


def changes(store, rng):
    """Write and compact without end; compaction never goes on amid a txn."""
    removal = iter(())
    while True:
        yield from store.txn_slices(writes(store, rng))
        if rng.random() < 0.05 and (revision := store.revision - rng.randrange(8)) > max(0, store.compact_revision):
            removal = store.compact(revision)
        for _ in range(rng.randrange(12)):
            next(removal, None)
        yield


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.slow
def test_range_reads_match_a_naive_scan_during_sliced_txns_and_compactions(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(store_module, "SLICE_KEYS", [2, 5, 64][seed % 3])
    monkeypatch.setattr(reader, "CHANGED_KEYS_MAX", 1000 if seed % 4 else 4)
    monkeypatch.setattr(ordered_keys, "LOAD", 2)
    monkeypatch.setattr(compaction, "SLICE_RECORDS", 2)
    monkeypatch.setattr(revision_log, "CHUNK_ENTRIES", 8)
    store = Store()
    changing = changes(store, rng)
    reads = []
    for _ in range(700):
        next(changing)
        reads = [read for read in (*reads, checked_read(store, rng)) if next(read, True) is None]
    for read in reads:
        list(read)
    assert store.removed_revision > 1
    assert store.oldest_pin(sys.maxsize) == sys.maxsize


def calls_of(function):
    """Return how many calls and returns it takes, those of C functions too."""
    events = []
    # A garbage collection could run the finalizers of other tests' objects, which would add to the count.
    gc.disable()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(None)
        gc.enable()
    return len(events)


def folders(keys):
    """Return a store at revision 6 with a full folder, an emptied one, and two recent changes."""
    store = Store()
    for folder in (b"gone", b"k"):
        with store.txn():
            for number in range(keys):
                store.put(b"%b/%06d" % (folder, number), b"")
    store.delete_range(b"gone/", b"gone0")
    store.put(b"k/000005", b"changed")
    store.delete_range(b"k/000003")
    return store


@pytest.mark.parametrize(
    ("start", "end", "options", "returned"),
    [
        (b"k/", b"k0", RangeOptions(limit=10, revision=4), 10),
        (b"k/", b"k0", RangeOptions(count_only=True, revision=4), 0),
        (b"gone/", b"gone0", RangeOptions(limit=10, revision=4), 0),
        (b"gone/", b"k0", RangeOptions(limit=10, revision=5), 10),
        (b"k/", b"k0", RangeOptions(limit=1, sort_order=RangeRequest.ASCEND), 1),
        (b"k/", b"k0", RangeOptions(limit=1, sort_order=RangeRequest.DESCEND), 1),
        (b"k/", b"k0", RangeOptions(limit=1, sort_order=RangeRequest.DESCEND, revision=4), 1),
        (b"k/", b"k0", RangeOptions(min_mod_revision=5), 1),
        (b"k/", b"k0", RangeOptions(min_create_revision=5), 0),
        (b"k/", b"k0", RangeOptions(limit=3, max_mod_revision=4), 3),
    ],
)
@pytest.mark.slow
def test_limited_range_cost_is_independent_of_the_key_count(start, end, options, returned):
    small, large = folders(1_000), folders(10_000)
    work = calls_of(lambda: small.range(start, end, options))
    assert calls_of(lambda: large.range(start, end, options)) < 1.2 * work
    assert len(large.range(start, end, options).kvs) == returned


def test_historical_range_cost_is_independent_of_writes_outside_the_range():
    def work(others):
        store = folders(10)
        with store.txn():
            for number in range(others):
                store.put(b"other/%d" % number, b"")
        return calls_of(lambda: store.range(b"k/", b"k0", RangeOptions(revision=4)))

    assert work(10_000) == work(1_000)
