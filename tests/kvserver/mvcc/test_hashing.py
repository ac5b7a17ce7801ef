"""hash_kv: values that genuine etcd 3.5.1 answered, and independence of how far removal has come."""

from __future__ import annotations

import pytest

from kvserver import errors
from kvserver.mvcc import Store, hashing
from kvserver.mvcc.ranges import run


def known() -> Store:
    store = Store()
    for number in range(5):
        store.put(b"k%d" % number, b"v%d" % (9 - number))
    store.put(b"k1", b"x")
    return store


def test_hash_kv_matches_values_recorded_from_etcd() -> None:
    store = known()
    assert store.hash_kv(3) == (2162198261, -1, 3)
    assert store.hash_kv(-1) == (1084519789, -1, -1)


def test_hash_kv_at_the_compact_revision_matches_a_restarted_etcd() -> None:
    """Until then etcd 3.7 answers the hash that it took while it compacted, which covers what is gone by now."""
    store = Store()
    for number in range(10):
        store.put(b"k%d" % (number % 4), b"v%d" % number)
    run(store.compact(6))
    assert store.hash_kv(6) == (3101091602, 6, 6)
    assert store.hash_kv(7) == (2056901753, 6, 7)


def test_hash_kv_rejects_future_and_compacted_revisions() -> None:
    store = known()
    run(store.compact(4))
    with pytest.raises(errors.FutureRevisionError):
        store.hash_kv(8)
    with pytest.raises(errors.CompactedError):
        store.hash_kv(3)
    assert store.hash_kv(4)[1:] == (4, 4)
    assert store.hash_kv(5)[1:] == (4, 5)
    assert store.hash_kv() == store.hash_kv(7)


@pytest.mark.parametrize("deleted", [False, True])
def test_hash_kv_is_the_same_before_and_after_physical_compaction(deleted: bool) -> None:
    store, scheduled = known(), known()
    for each in (store, scheduled):
        each.delete_range(b"k2")
        if deleted:
            each.delete_range(b"\0", b"\0")
    run(store.compact(7))
    scheduled.compact(7)
    for revision in (0, 8, 9)[: 3 if deleted else 2]:
        assert store.hash_kv(revision) == scheduled.hash_kv(revision)


def test_incremental_store_hash_ignores_writes_made_after_it_started(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hashing, "SLICE_RECORDS", 1)
    store = known()
    for number in range(3000):
        store.put(b"k%d" % (number % 50), b"")
    wanted = store.hash_kv()
    slices = store.hash_kv_slices()
    steps = 0
    try:
        while True:
            next(slices)
            steps += 1
            store.put(b"k1", b"later")
            if steps == 1:
                job = store.compact(store.revision)
            next(job)
    except StopIteration as stop:
        assert stop.value == wanted  # noqa: PT017
    assert steps >= 3


@pytest.mark.parametrize("keys_left", [0, 1, 2])
def test_hash_of_a_revision_depends_neither_on_later_writes_nor_on_the_size_of_a_step(
    keys_left: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Store()
    for key in (b"a", b"b", b"c"):
        store.put(key, b"v")
    run(store.compact(store.revision))
    for key in (b"a", b"b", b"c")[keys_left:]:
        store.delete(key)
    revision = store.revision
    expected = store.hash_kv()
    store.put(b"later", b"v")
    assert store.hash_kv(revision) == expected
    monkeypatch.setattr(hashing, "SLICE_RECORDS", 2)
    assert store.hash_kv(revision) == expected
