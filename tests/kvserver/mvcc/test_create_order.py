"""The cached order of long wait queues never changes a result, and spares reading the whole queue."""

from __future__ import annotations

import random

import pytest

from kvserver.mvcc import Store, create_order
from kvserver.mvcc import store as store_module
from kvserver.mvcc.ranges import RangeOptions
from kvserver.mvcc.records import decode, key_of
from kvserver.proto.rpc_pb2 import RangeRequest

pytestmark = pytest.mark.slow

KEYS = [b"%02d" % number for number in range(40)]
SPANS = [(b"00", b"30"), (b"10", b"\0")]
NEWEST = RangeOptions(limit=1, sort_target=RangeRequest.CREATE, sort_order=RangeRequest.DESCEND)


def check_read(store: Store, rng: random.Random) -> bool:
    """Compare a random queue read with a plain sort. Return whether the cache served it."""
    start, end = rng.choice(SPANS)
    low, high = (rng.choice([0, 0, store.revision - rng.randrange(-1, 30)]) for _ in range(2))
    options = NEWEST._replace(
        limit=rng.choice([1, 2, 3]), sort_order=rng.randrange(3), min_create_revision=low, max_create_revision=high
    )
    everything = list(map(decode, store.range(start, end).kvs))
    matches = [kv for kv in everything if low <= kv.create_revision and (not high or kv.create_revision <= high)]
    matches.sort(key=lambda kv: kv.create_revision, reverse=options.sort_order == RangeRequest.DESCEND)
    is_cached = store.estimate(start, end, options) < len(everything)
    result = store.range(start, end, options)
    assert list(map(decode, result.kvs)) == matches[: options.limit]
    assert (result.count, result.more) == (len(everything), len(matches) > options.limit)
    return is_cached


@pytest.mark.parametrize("seed", range(5))
def test_range_sorted_by_create_revision_returns_the_same_keys_with_and_without_the_sort_cache(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reads run between txns, inside them and between their steps, and across compactions and restores."""
    monkeypatch.setattr(store_module, "SLICE_KEYS", 8)
    monkeypatch.setattr(create_order, "CREATE_ORDER_CHANGES_MAX", 12)
    rng = random.Random(seed)
    store = Store()
    cached = []

    def writes():
        for key in rng.choices(KEYS, k=rng.choice([1, 1, 2, 6])):
            if rng.random() < 0.7:
                store.put(key, b"v")
            else:
                store.delete(key)
            if rng.random() < 0.2:
                cached.append(check_read(store, rng))
            yield

    for _ in range(300):
        for _ in store.txn_slices(writes()):
            if rng.random() < 0.1:
                check_read(store, rng)
        if rng.random() < 0.05 and store.revision > store.compact_revision:
            list(store.compact(store.revision))
        if rng.random() < 0.02:
            other = Store.restore(store.snapshot())
            other.put(rng.choice(KEYS), b"from the leader")
            store.adopt(other)
        if rng.random() < 0.7:
            cached.append(check_read(store, rng))
    assert sum(cached) > len(cached) / 3


def queues(*names: bytes) -> Store:
    store = Store()
    for number in range(1000):
        for name in names:
            store.put(b"%b/%03d" % (name, number * 7 % 1000), b"host")
    return store


def test_repeated_range_sorted_by_create_revision_uses_the_cache_instead_of_sorting_again() -> None:
    store = queues(b"a")
    assert store.estimate(b"a/", b"a0", NEWEST) == 1000
    store.range(b"a/", b"a0", NEWEST)
    store.put(b"a/0000", b"host")
    assert store.estimate(b"a/", b"a0", NEWEST) == 2
    steps = store.range_slices(b"a/", b"a0", NEWEST)
    with pytest.raises(StopIteration) as finished:
        next(steps)
    assert list(map(key_of, finished.value.value.kvs)) == [b"a/0000"]


def test_cache_of_ranges_sorted_by_create_revision_evicts_the_least_recently_read_range(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(create_order, "CREATE_ORDER_BYTES_MAX", 400_000)
    store = queues(b"a", b"b", b"c")
    for name in (b"a", b"b", b"a", b"c"):
        store.range(name + b"/", name + b"0", NEWEST)
    assert [store.estimate(name + b"/", name + b"0", NEWEST) for name in (b"a", b"b", b"c")] == [2, 1000, 2]


def test_cache_is_charged_for_what_it_holds_after_a_queue_is_read_again_or_changes() -> None:
    store = Store()
    for number in range(1000):
        store.put(b"%03d" % number, b"")
    for options in (NEWEST, NEWEST._replace(limit=256), NEWEST):
        store.range(b"0", b"\0", options)
        store.delete(key_of(store.range(b"0", b"\0", NEWEST).kvs[0]))
        store.range(b"0", b"\0", NEWEST)
        fresh = Store.restore(store.snapshot())
        fresh.range(b"0", b"\0", NEWEST)
        assert store._create_order._size_bytes == fresh._create_order._size_bytes > 0
