"""Compaction: what goes, what stays, and who waits."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from random import Random

import pytest

from kvserver import errors
from kvserver.mvcc import RangeOptions, Store, compaction
from kvserver.mvcc.compaction import CompactionJob
from kvserver.mvcc.ranges import run
from kvserver.mvcc.records import decode


def revisions(store: Store) -> list[int]:
    return [revision for revision, _ in store.log.items(0, 1 << 40)]


def values(store: Store, revision: int) -> list[bytes]:
    return [decode(record).value for record in store.range(b"\0", b"\0", RangeOptions(revision=revision)).kvs]


def history() -> Store:
    store = Store()
    store.put(b"a", b"1")  # revision 2
    store.put(b"a", b"2")  # revision 3
    store.put(b"b", b"1")  # revision 4
    store.delete_range(b"a")  # revision 5
    store.put(b"a", b"3")  # revision 6
    store.delete_range(b"b")  # revision 7
    return store


def test_compaction_keeps_only_versions_current_at_its_revision_or_later() -> None:
    store = history()
    run(store.compact(4))
    assert revisions(store) == [3, 4, 5, 6, 7]
    assert values(store, 4) == [b"2", b"1"]
    with pytest.raises(errors.CompactedError):
        store.range(b"a", b"", RangeOptions(revision=3))


def test_tombstone_is_kept_at_its_own_revision_and_removed_by_the_next_compaction() -> None:
    store = history()
    run(store.compact(5))
    assert revisions(store) == [4, 5, 6, 7]
    run(store.compact(6))
    assert revisions(store) == [4, 6, 7]
    run(store.compact(7))
    assert revisions(store) == [6, 7]
    store.put(b"c", b"")
    run(store.compact(8))
    assert revisions(store) == [6, 8]
    assert store._history == {}
    assert len(store._deleted) == 0


@pytest.mark.parametrize(("revision", "error"), [(-1, errors.CompactedError), (8, errors.FutureRevisionError)])
def test_compaction_rejects_out_of_range_revisions(revision: int, error: type[errors.KvError]) -> None:
    with pytest.raises(error):
        history().compact(revision)


def test_compacting_an_already_compacted_revision_is_rejected() -> None:
    store = history()
    store.compact(5)
    with pytest.raises(errors.CompactedError):
        store.compact(5)
    with pytest.raises(errors.CompactedError):
        store.compact(4)


def test_compacted_revision_is_unreadable_before_physical_removal() -> None:
    store = history()
    store.compact(5)
    with pytest.raises(errors.CompactedError):
        store.range(b"a", b"", RangeOptions(revision=4))
    assert values(store, 5) == [b"1"]


def test_compaction_keeps_a_revision_pinned_by_a_reader_until_it_is_released() -> None:
    store = history()
    pin = store.pin(3)
    job = store.compact(7)
    for _ in range(50):
        next(job)
    assert decode(store.get_at(b"a", 3) or b"").value == b"2"
    assert store.removed_revision == 3
    store.unpin(pin)
    run(job)
    assert revisions(store) == [6, 7]


def test_compaction_removes_records_in_many_small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "SLICE_RECORDS", 10)
    store = Store()
    for number in range(300):
        store.put(b"%d" % (number % 7), b"x")
    steps = sum(1 for _ in store.compact(store.revision))
    assert steps >= 30
    assert len(revisions(store)) == 7


@pytest.mark.slow
def test_compaction_of_a_delete_of_60000_keys_completes_and_removes_all_history() -> None:
    """Twice as many keys once took four times as long: these would take longer than a test may."""
    store = Store()
    for number in range(60_000):
        store.put(b"%d" % number, b"")
    store.delete_range(b"\0", b"\0")
    store.put(b"last", b"")
    run(store.compact(store.revision))
    assert revisions(store) == [store.revision]
    assert store._history == {}


def test_compaction_trims_key_histories_in_bounded_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "TRIM_BATCH_KEYS", 20)
    monkeypatch.setattr(compaction, "SLICE_RECORDS", 10)
    store = Store()
    for value in (b"1", b"2", b"3"):
        for number in range(100):
            store.put(b"%d" % number, value)
    waiting = []
    trim_all = CompactionJob._trim_all

    def counted(job: CompactionJob, places: dict[bytes, int], target: int) -> Generator[None, None, None]:
        waiting.append(len(places))
        return trim_all(job, places, target)

    monkeypatch.setattr(CompactionJob, "_trim_all", counted)
    run(store.compact(store.revision))
    assert len(waiting) > 10
    assert max(waiting) <= 30
    assert revisions(store) == list(range(202, 302))
    assert store._history == {}


def test_overlapping_compactions_both_complete() -> None:
    store = history()
    first = store.compact(4)
    next(first)
    second = store.compact(7)
    run(second)
    run(first)
    assert store.removed_revision == 7
    assert revisions(store) == [6, 7]


def test_key_put_and_deleted_in_one_txn_is_removed_by_the_next_compaction() -> None:
    store = Store()
    with store.txn():
        store.put(b"a", b"1")
        store.delete_range(b"a")
    store.put(b"b", b"")
    run(store.compact(2))
    assert len(store.log.get(2) or ()) == 2
    run(store.compact(3))
    assert revisions(store) == [3]


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
def test_snapshot_between_compaction_or_delete_steps_equals_the_store(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member starts from such a snapshot; if a deleted key came back there, the members would differ for ever."""
    rng = Random(seed)
    monkeypatch.setattr(compaction, "SLICE_RECORDS", rng.choice([2, 4, 256]))
    monkeypatch.setattr(Store, "SLICE_KEYS", 2)
    keys = [b"%d" % number for number in range(20)]
    store = Store()
    removals: list[Iterator[None]] = []

    def contents(of: Store) -> tuple[list[bytes | None], tuple[int, int, int]]:
        return [of.get(key) for key in keys], of.hash_kv()

    for _ in range(40):
        with store.txn():
            for key in rng.sample(keys, rng.randint(1, 12)):
                if rng.random() < 0.5:
                    store.delete_range(key)
                else:
                    store.put(key, b"")
        if rng.random() < 0.2 and store.compact_revision < store.revision:
            removals.append(store.compact(rng.randint(store.compact_revision + 1, store.revision)))
        before = contents(store)
        for removal in removals:
            next(removal, None)
            assert contents(Store.restore(store.snapshot())) == before
        if rng.random() < 0.2:
            some = sorted(key for key in keys if store.get(key))
            for _ in store.txn_slices(store.delete_slices(some)):
                assert contents(Store.restore(store.snapshot())) == before
