"""Power loss and failing disks under a whole member: crash points of recorded runs, and the n-th I/O for many n."""

from __future__ import annotations

import contextlib
import errno
from random import Random
from typing import Literal

import pytest

from kvserver.errors import StartupError
from kvserver.mvcc import compaction
from tests.campaigns.faults.checker import Put, Request
from tests.campaigns.faults.member import Book, Bug, Compaction, Member, Snapshot, check_recovery, record_run, window
from tests.campaigns.faults.power import try_crash_points
from tests.support.simfs import Fault, Loss, PowerLossError, SimFileSystem
from tests.support.suites import in_release

pytestmark = pytest.mark.slow

SAMPLE = 350


@pytest.mark.parametrize("seed", [0, in_release(1)])
def test_member_recovers_all_acknowledged_writes_at_every_crash_point(seed: int) -> None:
    tried = try_crash_points(seed, steps=60, sample=SAMPLE)
    assert tried.images >= SAMPLE
    assert tried.snapshots >= 3
    assert tried.segments_released >= 1
    assert tried.lost_something > 20, "unsynced writes were really lost"


def test_power_loss_runs_of_one_seed_make_identical_disk_operations() -> None:
    journals = []
    for _ in range(2):
        fs = SimFileSystem(record=True)
        record_run(Member(fs), seed=5, steps=30, book=Book())
        journals.append(fs.journal)
    assert journals[0] == journals[1]


@pytest.mark.parametrize("bug", Bug)
@pytest.mark.release
def test_power_loss_campaign_detects_planted_bugs(bug: Bug) -> None:
    with pytest.raises((AssertionError, StartupError)):
        for seed in range(4):
            try_crash_points(seed, steps=60, sample=SAMPLE, bug=bug)


@pytest.mark.parametrize("outcome", ["lost", "cached", "durable"])
@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_member_recovers_after_an_io_error_at_the_nth_disk_operation(
    error: int, outcome: Literal["lost", "cached", "durable"]
) -> None:
    rng = Random(error)
    struck = stopped = 0
    for nth in range(1, 160, 4):
        fs = SimFileSystem(record=True)
        book = Book()
        fault = fs.inject(Fault(nth, error, sticky=True, outcome=outcome))
        member = None
        with contextlib.suppress(StartupError, OSError):
            member = Member(fs)
        if member is not None:
            record_run(member, seed=nth, steps=40, book=book)
            stopped += member.failure is not None
        struck += fault.hits > 0
        fs.heal()
        assert fs.journal is not None
        marks = [operation[1] for operation in fs.journal if operation[0] == "mark"]
        if rng.random() < 0.5:
            fs.restart()
        else:
            fs.power_loss(Loss.ALL, rng)
        check_recovery(fs, book, window(marks))
    assert struck > 20
    assert stopped > 10


@pytest.mark.parametrize("loss", Loss)
def test_repeated_power_loss_during_recovery_loses_nothing(loss: Loss) -> None:
    for seed in range(6):
        rng = Random(seed)
        fs = SimFileSystem()
        book = Book()
        number = 0
        for generation in range(8):
            fs.crash_at(rng.randint(1, 150))
            fs.journal = []
            try:
                member, number = check_recovery(fs, book, (number, len(book.states) - 1))
                # Remove the proposals that the power loss discarded from the expected history.
                book = Book.replay(book, number)
                record_run(member, seed=rng.randrange(1 << 30), steps=30, book=book)
            except PowerLossError:
                pass
            marks = [operation[1] for operation in fs.journal if operation[0] == "mark"]
            number = window(marks, number)[0]
            fs.power_loss(loss, rng)
            assert generation >= 0
        fs.crash_at(None)
        check_recovery(fs, book, (number, len(book.states) - 1))


def test_two_crashes_between_a_snapshot_and_its_wal_marker_lose_nothing() -> None:
    """A snapshot whose marker is not in the log does not count; it must not push out those that do."""
    fs = SimFileSystem()
    book = Book()
    member = Member(fs)
    seed = 0
    while not member.segments_released:
        seed += 1
        record_run(member, seed=seed, steps=20, book=book)
    for _ in range(3):
        # Write something first, so that the next snapshot gets a different file name.
        record_run(member, seed=seed, steps=1, book=book)
        member.propose(Snapshot(), lambda result: None)
        saved = member.snapshots
        member.turn()
        while member.snapshots == saved:
            assert member.save_chunk()
        fs.power_loss(Loss.NOTHING, Random(0))
        last = len(book.states) - 1
        member, _ = check_recovery(fs, book, (last, last))


def long_run(fs: SimFileSystem, book: Book) -> Member:
    """Return a member that has given back some of its log, and begins a new stretch of it with a snapshot."""
    member = Member(fs)
    seed = 0
    while not member.segments_released:
        seed += 1
        record_run(member, seed=seed, steps=20, book=book)
    save_snapshot(member)
    return member


def save_snapshot(member: Member) -> None:
    results: list[object] = []
    member.propose(Snapshot(), results.append)
    member.settle()
    assert results == [b""]


def check_fallback(fs: SimFileSystem, book: Book) -> None:
    """Damage the newest snapshot, which counts, and start again: the one before has to serve."""
    directory = "/data/member/snap"
    newest = max(name for name in fs.listdir(directory) if name.endswith(".snap"))
    fs.restart()
    fs.flip(f"{directory}/{newest}", 60, 3)
    last = len(book.states) - 1
    check_recovery(fs, book, (last, last))
    assert f"{newest}.broken" in fs.listdir(directory)


def test_unused_snapshot_from_a_peer_does_not_delete_the_older_snapshot_kept_for_recovery() -> None:
    """Another member's state may arrive when the log has come past it; its file then lies there for nothing."""
    fs = SimFileSystem()
    book = Book()
    member = long_run(fs, book)
    member.receive_state()
    record_run(member, seed=1, steps=3, book=book)
    save_snapshot(member)
    check_fallback(fs, book)


def test_repeated_snapshots_keep_the_wal_needed_to_recover_from_the_older_snapshot() -> None:
    """As a defragmentation does every night, also when nothing was written since the last."""
    fs = SimFileSystem()
    book = Book()
    member = long_run(fs, book)
    # These writes fill several WAL segments, but are too few to trigger a snapshot.
    for number in range(12):
        step = Request((Put(b"a", Random(number).randbytes(1500)),))
        book.carry_out(step)
        member.propose(step, lambda result: None)
        member.settle()
    for _ in range(3):
        save_snapshot(member)
    check_fallback(fs, book)


@pytest.mark.parametrize("seed", range(3))
def test_recovered_member_has_the_same_hash_as_one_that_never_crashed(seed: int) -> None:
    fs = SimFileSystem()
    book = Book()
    record_run(Member(fs), seed=seed, steps=40, book=book)
    fs.power_loss(Loss.ALL, Random(seed))
    last = len(book.states) - 1
    recovered, _ = check_recovery(fs, book, (last, last))
    twin = Member(SimFileSystem())
    twin.settle()
    for step in book.steps:
        twin.propose(step, lambda result: None)
    twin.settle()
    assert twin.state() == recovered.state()
    assert twin.hash() == recovered.hash()


def test_interrupted_compaction_finishes_after_a_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(compaction, "SLICE_RECORDS", 1)
    fs = SimFileSystem()
    book = Book()
    member = Member(fs, snapshot_count=1000)
    member.settle()
    for number in range(10):
        for step in (Request((Put(b"a", b"%d" % number),)), Request((Put(b"b", b"%d" % number),))):
            book.carry_out(step)
            member.propose(step, lambda result: None)
    book.carry_out(Compaction(15))
    member.propose(Compaction(15), lambda result: None)
    while member.turn() or member.finish_write():
        pass
    member.propose(Snapshot(), lambda result: None)
    while member.turn() or member.finish_write() or member.save_chunk():
        # Run everything except the engine's background work, so that the compaction stays unfinished.
        pass
    assert member.snapshots == 1
    fs.power_loss(Loss.ALL, Random(0))
    last = len(book.states) - 1
    recovered, _ = check_recovery(fs, book, (last, last))
    store = recovered.engine.machine.watchable.store
    member.settle()
    assert store.removed_revision == 15
    assert store.size_bytes == member.engine.machine.watchable.store.size_bytes
