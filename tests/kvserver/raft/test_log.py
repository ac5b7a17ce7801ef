"""The log in memory: appending, overwriting, marks, sizes."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.raft import ConfState, Entry, HardState, InitialState, InvariantError, Snapshot
from kvserver.raft.log import RaftLog


def entries(first: int, *terms: int, size: int = 1) -> list[Entry]:
    return [Entry(term, first + at, 0, b"." * size) for at, term in enumerate(terms)]


def log_of(*terms: int, commit: int = 0) -> RaftLog:
    return RaftLog(InitialState(HardState(9, 0, commit), Snapshot(), entries(1, *terms)))


def terms_of(log: RaftLog) -> list[int]:
    return [entry.term for entry in log.entries]


@pytest.mark.parametrize(
    ("index", "term", "sent", "last_new", "terms"),
    [
        (3, 3, [], 3, [1, 2, 3]),  # The append contains no entries.
        (3, 3, [4], 4, [1, 2, 3, 4]),  # The new entry follows the last one.
        (2, 2, [4], 3, [1, 2, 4]),  # The new entry overwrites a conflicting one.
        (1, 1, [2, 3, 3], 4, [1, 2, 3, 3]),  # The entries overlap the log without a conflict.
        (1, 1, [2], 2, [1, 2, 3]),  # A stale append truncates nothing (Raft paper, section 5.3).
        (0, 0, [1, 3], 2, [1, 3]),  # The append starts at the beginning of the log.
        (3, 2, [4], None, [1, 2, 3]),  # The term of the preceding entry does not match.
        (5, 3, [4], None, [1, 2, 3]),  # The append would leave a gap.
    ],
)
def test_raft_log_maybe_append_appends_truncates_conflicts_or_rejects_a_mismatch(
    index: int, term: int, sent: list[int], last_new: int | None, terms: list[int]
) -> None:
    log = log_of(1, 2, 3)
    assert log.maybe_append(index, term, entries(index + 1, *sent)) == last_new
    assert terms_of(log) == terms


def test_committed_entries_are_never_overwritten() -> None:
    log = log_of(1, 2, 3, commit=2)
    with pytest.raises(InvariantError, match="committed"):
        log.maybe_append(1, 1, entries(2, 3))


def test_commit_index_never_decreases_nor_passes_the_end_of_the_log() -> None:
    log = log_of(1, 1, 1, commit=2)
    assert not log.commit_to(1)
    assert log.commit == 2
    assert log.commit_to(3)
    with pytest.raises(InvariantError, match="damaged or lost"):
        log.commit_to(4)


def test_raft_log_is_up_to_date_compares_the_last_term_then_the_length() -> None:
    """Paper 5.4.1."""
    log = log_of(1, 2, 2)
    assert log.is_up_to_date(1, 3)
    assert log.is_up_to_date(3, 2)
    assert not log.is_up_to_date(2, 2)
    assert not log.is_up_to_date(9, 1)


def test_raft_log_does_not_mark_entries_stable_that_were_overwritten_during_the_write() -> None:
    log = log_of()
    log.append(entries(1, 1, 1, 1))
    assert len(log.take_unstable()) == 3
    # Overwrite the entries from index 2 while the write is in flight.
    log.maybe_append(1, 1, entries(2, 2))
    log.persisted()
    assert log.stable == 1  # the first entry was not overwritten
    assert [entry.term for entry in log.take_unstable()] == [2]
    log.persisted()
    assert log.stable == 2


def test_raft_entry_truncated_and_appended_again_during_a_disk_write_is_persisted_again() -> None:
    """Index and term alone do not tell that a write covers what is in the log now."""
    log = log_of()
    log.append(entries(1, 1))
    log.take_unstable()
    log.truncate(1)
    log.append(entries(1, 1))
    log.persisted()
    assert log.stable == 0
    assert len(log.take_unstable()) == 1


def test_raft_log_returns_committed_entries_for_applying_only_once_they_are_durable() -> None:
    log = log_of()
    log.append(entries(1, 1, 1))
    log.commit_to(2)
    assert log.committed_limit() == 0
    log.take_unstable()
    log.persisted()
    assert [entry.index for entry in log.take_committed(log.committed_limit(), 1, 100)] == [1]
    assert [entry.index for entry in log.take_committed(log.committed_limit(), 9, 100)] == [2]
    assert log.take_committed(log.committed_limit(), 9, 100) == []
    log.applied_to(2)
    with pytest.raises(InvariantError):
        log.applied_to(1)


def test_raft_log_compaction_keeps_the_term_of_the_last_dropped_entry() -> None:
    log = log_of(1, 2, 2, 3, commit=3)
    log.take_committed(3, 9, 100)
    log.applied_to(3)
    with pytest.raises(InvariantError, match="unapplied"):
        log.compact(4)
    log.compact(2)
    log.compact(1)
    assert (log.first, log.last, log.offset_term) == (3, 4, 2)
    assert [log.term(index) for index in range(6)] == [0, 0, 2, 2, 3, 0]
    assert log.matches(2, 2)
    assert not log.matches(1, 1)


def test_raft_log_restore_holds_back_later_entries_until_the_snapshot_is_applied() -> None:
    log = log_of(1, 1, commit=1)
    with pytest.raises(InvariantError, match="undo"):
        log.restore(Snapshot(1, 1, ConfState()))
    snapshot = Snapshot(5, 2, ConfState(voters=(1,)))
    log.restore(snapshot)
    log.append(entries(6, 2))
    log.commit_to(6)
    log.take_unstable()
    assert log.committed_limit() == 5
    log.snapshot = None
    log.persisted()
    # The snapshot is durable but not yet applied, so the entry after it is still withheld.
    assert log.committed_limit() == 5
    log.applied_to(5)
    assert log.committed_limit() == 6


def test_raft_log_rejects_inconsistent_initial_entries() -> None:
    with pytest.raises(InvariantError, match="not contiguous"):
        RaftLog(InitialState(HardState(1), Snapshot(3, 1, ConfState()), entries(5, 1)))
    with pytest.raises(InvariantError, match="decrease"):
        RaftLog(InitialState(HardState(2), Snapshot(), entries(1, 2, 1)))
    with pytest.raises(InvariantError, match="missing"):
        RaftLog(InitialState(HardState(1, 0, 3), Snapshot(), entries(1, 1)))


def test_raft_log_conflict_search_skips_a_whole_term_at_a_time() -> None:
    """End of paper 5.3."""
    log = log_of(1, 1, 3, 3, 5)
    assert log.conflict_by_term(5, 4) == (4, 3)
    assert log.conflict_by_term(5, 2) == (2, 1)
    assert log.conflict_by_term(5, 0) == (0, 0)


sizes = st.lists(st.lists(st.integers(0, 30), min_size=1, max_size=5), min_size=1, max_size=8)


@given(sizes, st.integers(1, 100), st.data())
def test_raft_log_slices_stay_within_the_byte_limit_and_are_never_empty(
    batches: list[list[int]], limit: int, data: st.DataObject
) -> None:
    log = log_of()
    for batch in batches:
        log.append([Entry(1, log.last + 1 + at, 0, b"." * size) for at, size in enumerate(batch)])
        if data.draw(st.booleans()):
            log.truncate(data.draw(st.integers(log.commit + 1, log.last)))
    if not log.entries:
        return
    start = data.draw(st.integers(1, log.last))
    stop = data.draw(st.integers(start + 1, log.last + 1))
    found, size = log.slice_bounded(start, stop, limit)
    actual = sum(len(entry.data) for entry in found)
    assert found == log.slice(start, start + len(found))
    assert actual <= size
    assert len(found) == 1 or actual <= limit
    if start + len(found) < stop:
        assert actual + len(log.slice(start + len(found), stop)[0].data) > limit
    assert log.bytes_bound(start - 1, stop - 1) >= sum(len(entry.data) for entry in log.slice(start, stop))


def test_entries_are_equal_only_if_all_their_fields_are() -> None:
    others = [
        Entry(1, 2, 0, b"a"),
        Entry(9, 2, 0, b"a"),
        Entry(1, 9, 0, b"a"),
        Entry(1, 2, 1, b"a"),
        Entry(1, 2, 0, b""),
    ]
    assert [Entry(1, 2, 0, b"a") == other for other in (*others, "text")] == [True] + [False] * 5


def test_raft_log_byte_bounds_cover_the_entries_after_any_sequence_of_changes() -> None:
    rng = random.Random(1)
    log = RaftLog(InitialState(entries=[Entry(1, 1, 0, b"abc")]))
    for term in range(2, 300):
        action = rng.choice(["append", "append", "truncate", "compact", "restore"])
        if action == "append":
            log.append([Entry(term, log.last + 1, 0, bytes(rng.randrange(1, 9)))])
        elif action == "truncate" and log.last > log.commit:
            log.truncate(log.last)
        elif action == "compact":
            log.commit_to(rng.randint(log.offset, log.last))
            log.handed_committed = log.applied = log.commit
            log.compact(log.commit)
        elif action == "restore" and rng.random() < 0.2:
            log.restore(Snapshot(log.last + 2, term))
            assert (log.stable, log.handed_stable, log.conf_change_index) == (log.last, log.last, 0)
        for upto in range(log.offset, log.last + 1):
            size = sum(len(entry.data) for entry in log.slice(log.first, upto + 1))
            assert size <= log.bytes_bound(log.offset, upto) <= log.bytes_total
        assert log._mark_index == list(range(log.offset, log.last + 1))
        assert len(log._mark_bytes) == len(log._mark_index)
