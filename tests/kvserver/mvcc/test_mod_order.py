"""The index of mod revisions never changes a result, and makes a page cost what it returns."""

import random

import pytest

from kvserver.errors import StateReplacedError
from kvserver.limits import MOD_ORDER_BYTES_PER_KEY
from kvserver.mvcc import Store, mod_order
from kvserver.mvcc import store as store_module
from kvserver.mvcc.ranges import RangeOptions, run, shaped
from kvserver.proto.rpc_pb2 import RangeRequest

pytestmark = pytest.mark.slow

KEYS = [b"%03d" % number for number in range(150)]
SPANS = [(b"000", b"100"), (b"040", b"\0")]
OLDEST = RangeOptions(limit=10, sort_target=RangeRequest.MOD)
NEWEST = OLDEST._replace(sort_order=RangeRequest.DESCEND)


def checked_read(store, rng):
    """Compare a random read, which runs in steps, with filtering and sorting the whole range at its start."""
    start, end = rng.choice(SPANS)
    low, high = (rng.choice([0, store.revision - rng.randrange(-2, rng.choice([10, 200]))]) for _ in range(2))
    options = RangeOptions(
        limit=rng.choice([0, 1, 3, 20]),
        revision=rng.choice([0, 0, max(store.compact_revision, store.revision - rng.randrange(20))]),
        sort_order=rng.randrange(3),
        sort_target=rng.choice([RangeRequest.MOD, RangeRequest.MOD, RangeRequest.KEY]),
        keys_only=rng.random() < 0.2,
        min_mod_revision=low,
        max_mod_revision=high,
    )
    records = store.range(start, end, RangeOptions(revision=options.revision)).kvs
    expected = shaped(records[::-1] if options.backwards else records, len(records), options)
    assert (yield from store.range_slices(start, end, options)) == expected


@pytest.mark.release
@pytest.mark.parametrize("seed", range(8))
def test_pages_equal_a_plain_sort_beside_other_reads_writes_and_compactions(seed, monkeypatch):
    monkeypatch.setattr(store_module, "SLICE_KEYS", 8)
    monkeypatch.setattr(mod_order, "SLICE_RECORDS", 4)
    rng = random.Random(seed)
    store = Store()
    reads = []

    def writes():
        for key in rng.choices(KEYS, k=rng.choice([1, 1, 2, 6])):
            if rng.random() < 0.7:
                store.put(key, b"v")
            else:
                store.delete(key)
            if rng.random() < 0.02:
                run(checked_read(store, rng))
            yield

    def advance_reads():
        for _ in range(rng.randrange(12)):
            if len(reads) <= seed % 4:
                reads.append(checked_read(store, rng))
            read = rng.choice(reads)
            if next(read, "finished"):
                reads.remove(read)

    for _ in range(600):
        for _ in store.txn_slices(writes()):
            advance_reads()
        advance_reads()
        if rng.random() < 0.03 and store.revision > store.compact_revision:
            # The compaction waits for the reads in progress, so they must advance between its steps.
            for _ in store.compact(store.revision):
                advance_reads()
    assert store._mod_order.size_bytes > 0


def topic(messages):
    store = Store()
    for number in range(messages):
        store.put(b"t/%06d" % (number * 7919 % messages), b"message")
        store.put(b"other", b"traffic")
    return store


def steps(store, options):
    return sum(1 for _ in store.range_slices(b"t/", b"t0", options))


def test_page_takes_a_few_steps_also_while_the_range_is_written_and_trimmed():
    store = topic(20_000)
    assert steps(store, OLDEST) > 50
    for number in range(10_000):
        store.delete(b"t/%06d" % (number * 7919 % 20_000))
        store.put(b"t/new%d" % number, b"message")
        if number % 100 == 0:
            middle = OLDEST._replace(min_mod_revision=30_000)
            window = RangeOptions(limit=10, min_mod_revision=30_000, max_mod_revision=30_050)
            assert max(steps(store, options) for options in (OLDEST, NEWEST, middle, window)) <= 4


def test_index_is_rebuilt_only_if_that_is_cheaper_than_reading_the_new_records(monkeypatch):
    store = topic(2000)
    store.range(b"t/", b"t0", OLDEST)
    scans = []
    scan = mod_order._PageRead.scan
    monkeypatch.setattr(mod_order._PageRead, "scan", lambda page: scans.append(page) or scan(page))
    for writes, expected in ((900, 0), (1100, 1)):
        with store.txn():
            for number in range(writes):
                store.put(b"other/%d" % number, b"traffic")
        store.range(b"t/", b"t0", OLDEST)
        assert len(scans) == expected
    for _ in range(900):
        store.put(b"other", b"traffic")
    store.range(b"t/", b"t0", OLDEST)
    assert len(scans) == 1


@pytest.mark.parametrize("target", [RangeRequest.MOD, RangeRequest.KEY])
def test_filtered_read_without_a_limit_returns_every_match(target):
    store = topic(1000)
    result = store.range(b"t/", b"t0", RangeOptions(sort_target=target, min_mod_revision=store.revision - 19))
    assert (len(result.kvs), result.count, result.more) == (10, 1000, False)


def test_indexes_of_overlapping_ranges_stay_within_their_memory():
    store = topic(1000)
    for number in range(20):
        store.range(b"t/%06d" % number, b"t0", OLDEST)
    assert 0 < store._mod_order.size_bytes <= len(store) * MOD_ORDER_BYTES_PER_KEY


def test_snapshot_from_the_leader_fails_a_running_read_and_replaces_the_indexes():
    store = topic(1000)
    store.range(b"t/", b"t0", OLDEST)
    read = store.range_slices(b"t/", b"t0", OLDEST._replace(limit=900))
    next(read), next(read)
    other = Store()
    for number in range(1500):
        other.put(b"t/%d" % number, b"from the leader")
    expected = Store.restore(other.snapshot()).range(b"t/", b"t0", OLDEST)
    store.adopt(other)
    with pytest.raises(StateReplacedError):
        run(read)
    assert store.range(b"t/", b"t0", OLDEST) == expected


def test_sorting_a_new_index_takes_one_step_for_each_slice_of_revisions(monkeypatch):
    def steps_of_first_page(slice_records):
        monkeypatch.setattr(mod_order, "SLICE_RECORDS", slice_records)
        return steps(topic(2000), OLDEST)

    monkeypatch.setattr(mod_order, "_BUCKET_REVISIONS", 100)
    assert steps_of_first_page(200) - steps_of_first_page(1000) == 2000 // 200 - 2000 // 1000


def test_page_that_is_exactly_full_after_a_slice_pauses_and_notices_a_snapshot_from_the_leader():
    store = topic(2000)
    store.range(b"t/", b"t0", OLDEST)
    options = OLDEST._replace(limit=mod_order.SLICE_RECORDS)
    steps_of_shorter_page = steps(store, options._replace(limit=options.limit - 1))
    assert steps(store, options) > steps_of_shorter_page
    read = store.range_slices(b"t/", b"t0", options)
    next(read), next(read)
    store.adopt(Store())
    with pytest.raises(StateReplacedError):
        run(read)
