"""The revision log: dense and sparse chunks, and views that stay as they were."""

from __future__ import annotations

import math
import random
from array import array

import pytest

from kvserver.mvcc import records, revision_log
from kvserver.mvcc.records import first_version, frame_record
from kvserver.mvcc.revision_log import RevisionLog


@pytest.fixture(autouse=True, scope="module")
def _small_chunks() -> object:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(revision_log, "CHUNK_ENTRIES", 8)
        yield


def record(revision: int, key: bytes = b"k") -> bytes:
    return frame_record(first_version(key, b"", 0, revision))


def filled(count: int) -> RevisionLog:
    log = RevisionLog(2)
    for revision in range(2, 2 + count):
        log.append(record(revision))
    return log


def test_revision_log_finds_entries_by_revision() -> None:
    log = filled(30)
    assert log.next_revision == 32
    for revision in range(2, 32):
        assert log.get(revision) == record(revision)
    assert log.get(1) is None
    assert log.get(32) is None
    assert [revision for revision, _ in log.items(5, 20)] == list(range(5, 20))


def remove(log: RevisionLog, dead: list[tuple[int, bytes]]) -> None:
    for _ in log.remove_slices(dead):
        pass


def test_get_each_equals_get_in_dense_and_sparse_chunks_and_in_any_order() -> None:
    log = filled(60)
    remove(log, [(revision, log.get(revision)) for revision in (3, *range(10, 17), *range(26, 34))])
    ascending = list(range(70))
    for revisions in (ascending, ascending[::-1], random.Random(1).sample(ascending, 70)):
        assert list(log.get_each(revisions)) == [log.get(revision) for revision in revisions]


@pytest.mark.parametrize("chunks", [1, 4])
def test_get_each_looks_up_a_dense_chunk_once_in_either_direction(chunks: int, monkeypatch: pytest.MonkeyPatch) -> None:
    count = chunks * revision_log.CHUNK_ENTRIES
    log = filled(count)
    lookups = []
    get = RevisionLog.get
    monkeypatch.setattr(RevisionLog, "get", lambda log, revision: lookups.append(revision) or get(log, revision))
    ascending = range(2, 2 + count)
    for revisions in (ascending, ascending[::-1]):
        lookups.clear()
        assert list(log.get_each(revisions)) == [record(revision) for revision in revisions]
        assert len(lookups) == chunks


def test_mvcc_revision_log_finds_and_removes_single_records_of_a_multi_key_txn() -> None:
    log = RevisionLog(2)
    entry = (record(2, b"a"), record(2, b"b"))
    log.append(entry)
    assert log.find(2, b"b") is entry[1]
    assert log.find(2, b"c") is None
    log.seal()
    remove(log, [(2, entry[0])])
    assert log.get(2) == (None, entry[1])
    remove(log, [(2, entry[1])])
    assert log.get(2) is None


def test_revision_log_finds_the_keys_of_a_long_txn_in_order_with_linear_work(monkeypatch: pytest.MonkeyPatch) -> None:
    looked_at = []

    def key_of(record: bytes) -> bytes:
        looked_at.append(record)
        return records.key_of(record)

    monkeypatch.setattr(revision_log, "key_of", key_of)
    log = RevisionLog(2)
    keys = [b"%03d" % number for number in range(300)]
    entry = tuple([record(2, key) for key in keys])
    log.append(entry)
    assert [log.find(2, key, once=True) for key in keys] == list(entry)
    assert len(looked_at) < 3 * len(keys)
    for place in (299, 5, 0, 150):
        assert log.find(2, keys[place], once=True) is entry[place]
    assert log.find(2, b"x", once=True) is None


@pytest.mark.parametrize("seed", range(5))
def test_mvcc_revision_log_keeps_the_remaining_records_whatever_the_order_of_removal(seed: int) -> None:
    rng = random.Random(seed)
    log = filled(200)
    log.seal()
    records = dict(log.items(0, 1000))
    view = log.view(0, 500)
    order = list(records)
    rng.shuffle(order)
    kept = dict(records)
    while order:
        batch, order = order[:17], order[17:]
        remove(log, [(revision, kept.pop(revision)) for revision in batch])  # type: ignore[misc]
        assert dict(log.items(0, 1000)) == kept
        assert all(log.get(revision) is entry for revision, entry in kept.items())
        assert all(log.get(revision) is None for revision in batch)
        assert log.firsts == [chunk.first for chunk in log.chunks]
        # Sparse chunks are packed and merged, so memory use stays proportional to the number of remaining entries.
        assert sum(len(chunk.entries) for chunk in log.chunks) <= 2 * len(kept) + 8
    assert len(log.chunks) == 1
    seen = {revision: entry for chunk in view for revision, entry in chunk.items(0, 500)}
    assert seen == records
    log.append(record(202))
    assert log.get(202) == record(202)


def test_mvcc_revision_log_omits_the_revision_index_for_chunks_of_consecutive_revisions() -> None:
    log = RevisionLog(2)
    log.load(array("q", [4, 9, 12]), [record(4), record(9), record(12)])
    log.load(array("q", [13, 14, 15]), [record(13), record(14), record(15)])
    log.skip_to(21)
    assert [revision for revision, _ in log.items(0, 100)] == [4, 9, 12, 13, 14, 15]
    assert log.get(9) == record(9)
    assert log.get(10) is None
    assert log.next_revision == 21
    assert [chunk.mains is None for chunk in log.chunks] == [False, True, True]


def test_revision_log_removes_a_bounded_number_of_records_per_step_despite_long_txns() -> None:
    log = RevisionLog(2)
    entries = [tuple(record(revision, b"%d" % number) for number in range(5)) for revision in range(2, 10)]
    for entry in entries:
        log.append(entry)
    # One chunk holds all entries, and the other is the empty tail.
    assert len(log.chunks) == 2
    dead = [(revision, one) for revision, entry in enumerate(entries, 2) for one in entry]
    left = [len(dead)]
    for _ in log.remove_slices(dead):
        left.append(len(dead))
        assert len(dead) % 5 == 0, "a txn's entry is made anew once"
    assert left == [40, 30, 20, 10, 0]
    assert log.get(5) is None


def loaded(revisions: list[int]) -> RevisionLog:
    log = RevisionLog(2)
    log.load(array("q", revisions), [record(revision) for revision in revisions])
    return log


LAYOUTS = {
    "dense": list(range(2, 19)),
    "sparse": list(range(3, 60, 3)),
    "mixed": [*range(2, 10), *range(20, 36, 2), 50],
    "one entry": [7],
}


@pytest.mark.parametrize("revisions", LAYOUTS.values(), ids=LAYOUTS)
def test_fraction_of_the_log_counts_entries_and_not_revisions(revisions: list[int]) -> None:
    log = loaded(revisions)
    for start in range(revisions[-1] + 2):
        later = [revision for revision in revisions if revision > start]
        for fraction in (0, 0.01, 0.5, 0.75, 1):
            assert log.revision_after(start, fraction) == [start, *later][math.ceil(len(later) * fraction)]


@pytest.mark.parametrize("revisions", LAYOUTS.values(), ids=LAYOUTS)
def test_last_loaded_entry_can_be_taken_back_and_replaced(revisions: list[int]) -> None:
    log, last = loaded(revisions), revisions[-1]
    assert log.pop_last() == (record(last),)
    assert (log.next_revision, log.get(last)) == (last, None)
    assert [revision for revision, _ in log.items(0, 100)] == revisions[:-1]
    both = record(last), record(last, b"other")
    log.load(array("q", [last]), [both])
    assert list(log.items(0, 100)) == [*((revision, record(revision)) for revision in revisions[:-1]), (last, both)]
    assert log.firsts == [chunk.first for chunk in log.chunks]


def test_view_holds_only_the_chunks_of_its_revisions() -> None:
    log = filled(30)
    for start, end, firsts in ((0, 3, [2]), (9, 10, [2]), (10, 18, [10]), (17, 19, [10, 18]), (31, 99, [26])):
        assert [chunk.first for chunk in log.view(start, end)] == firsts


@pytest.mark.parametrize(("left", "chunks"), [(2, 1), (3, 2)])
def test_neighbouring_chunks_are_merged_only_if_they_fill_at_most_half_of_one(left: int, chunks: int) -> None:
    log = filled(16)
    remove(log, list(log.items(12, 18)))
    remove(log, list(log.items(2 + left, 10)))
    assert len(log.chunks) - 1 == chunks
    assert [revision for revision, _ in log.items(0, 100)] == [*range(2, 2 + left), 10, 11]
