"""The sizes that the quota and the memory budget rely on always equal a recount of the retained records."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from kvserver.mvcc import Store
from kvserver.mvcc.ranges import run
from kvserver.mvcc.records import key_of
from tests.kvserver.bbolt.stores import file_of, read_back, records

KEYS = [b"k" * (1 + number % 5) + b"%d" % number for number in range(24)]


def assert_counted(store):
    kept = [record for _, _, record in records(store)]
    live = store.range(b"\0", b"\0").kvs
    old = list((Counter(kept) - Counter(live)).elements())
    keys_with_history = set(map(key_of, old))
    assert (store.size_bytes, store.live_key_bytes) == (sum(map(len, kept)), sum(len(key_of(one)) for one in live))
    assert (store.history_bytes, store.history_records) == (sum(map(len, old)), len(old))
    assert (store.history_key_bytes, store.history_keys) == (sum(map(len, keys_with_history)), len(keys_with_history))
    assert store.count_kept(b"", None) == len(set(map(key_of, kept)))


def write(store, rng):
    key = rng.choice(KEYS)
    kind = rng.random()
    if kind < 0.8:
        store.put(key, b"v" * rng.randrange(20))
    elif kind < 0.95:
        store.delete(key)
    elif kind < 0.98:
        store.delete_keys(rng.sample(KEYS, rng.choice([2, 20])))
    else:
        store.delete_range(key, b"\0")


@pytest.mark.parametrize("seed", range(3))
def test_counters_follow_writes_compactions_and_restores(seed):
    rng = Random(seed)
    store = Store()
    for number in range(1, 200):
        with store.txn():
            for _ in range(rng.choice([1, 1, 4])):
                write(store, rng)
        if number % 20 == 0:
            before = store.size_bytes + store.removed_bytes, store.history_records + store.removed_records
            run(store.compact(rng.randint(store.compact_revision + 2, store.revision)))
            assert (store.size_bytes + store.removed_bytes, store.history_records + store.removed_records) == before
        if number % 30 == 0:
            store = rng.choice([Store.restore(store.snapshot()), read_back(file_of(store))])
        assert_counted(store)
