"""Starting from a log in which a snapshot of another member took the place of entries, and from disks that fail."""

from __future__ import annotations

from pathlib import Path
from random import Random
from unittest import mock

import pytest

from kvserver import limits
from kvserver.errors import DataDirError, StartupError
from kvserver.node.core import log_records
from kvserver.node.start.bootstrap import Identity
from kvserver.node.start.data_dir import DataDir, open_data_dir
from kvserver.raft import Entry, HardState
from kvserver.storage import wal_verification
from tests.support.simfs import Fault, SimFileSystem

DATA = Path("/data")


def start(fs: SimFileSystem, segment_bytes: int = 1024) -> DataDir:
    data_dir = open_data_dir(fs, DATA, DATA / "member" / "wal", lambda _: Identity(1, 2), segment_bytes)
    try:
        data_dir.accept()
    except StartupError:
        close(data_dir)
        raise
    return data_dir


def entries(first: int, last: int, term: int) -> list[tuple[int, bytes]]:
    some = [Entry(term, index, 0, b"%d" % index) for index in range(first, last + 1)]
    return [(log_records.ENTRIES, payload) for payload in log_records.encode_entries(some)]


def write(data_dir: DataDir, *payloads: tuple[int, bytes]) -> None:
    data_dir.wal.write(payloads)


def install(data_dir: DataDir, index: int, term: int) -> None:
    """Do what a member does that is sent a state."""
    writer = data_dir.snapshotter.create(index, term)
    writer.write(b"state")
    writer.commit()
    hard_state = log_records.encode_hard_state(HardState(term, 0, index))
    write(
        data_dir,
        (log_records.SNAPSHOT_INSTALLED, log_records.encode_marker(index, term)),
        (log_records.HARD_STATE, hard_state),
    )


def close(data_dir: DataDir) -> None:
    data_dir.wal.close()
    data_dir.lock.release()


@pytest.mark.parametrize("last", [10, 30])
def test_raft_log_on_disk_resumes_after_an_installed_snapshot_and_drops_the_old_entries(last: int) -> None:
    """Whether it ended before it, or went beyond with entries that were never committed."""
    fs = SimFileSystem()
    before = start(fs)
    write(before, *entries(1, last, 1))
    install(before, 20, 2)
    close(before)
    between = start(fs)
    assert between.snapshot is not None
    assert (between.snapshot.index, between.snapshot.term, list(between.entries)) == (20, 2, [])
    assert between.hard_state == HardState(2, 0, 20)
    write(between, *entries(21, 22, 3))
    close(between)
    after = start(fs)
    assert after.snapshot is not None
    assert after.snapshot.index == 20
    assert [(entry.index, entry.term) for entry in after.entries] == [(21, 3), (22, 3)]


@pytest.mark.parametrize("snapshot_index", [140, 149, 150, 170])
def test_start_rereads_only_the_frames_near_and_after_the_snapshot(
    snapshot_index: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WAL_SEEK_BYTES", 256)
    fs = SimFileSystem()
    before = start(fs, segment_bytes=1 << 20)
    overwritten = [(index, 1) for index in range(150, 160)]
    log = [(index, 1 if index < 150 else 2) for index in range(1, 181)]
    for index, term in (*log[:149], *overwritten, *log[149:]):
        write(before, *entries(index, index, term))
    snapshot = log[snapshot_index - 1]
    writer = before.snapshotter.create(*snapshot)
    writer.write(b"state")
    writer.commit()
    write(before, (log_records.SNAPSHOT_MARKER, log_records.encode_marker(*snapshot)))
    close(before)
    after = start(fs, segment_bytes=1 << 20)
    with mock.patch.object(wal_verification, "Frame", wraps=wal_verification.Frame) as frames:
        assert [(entry.index, entry.term) for entry in after.entries] == log[snapshot_index:]
    assert 0 < frames.call_count < len(log) / 2


def test_start_fails_when_the_snapshot_before_the_log_is_missing() -> None:
    fs = SimFileSystem()
    before = start(fs)
    write(before, *entries(1, 10, 1))
    install(before, 20, 2)
    for info in before.snapshotter.list():
        fs.unlink(f"{before.snapshotter.directory}/{info.name}")
    close(before)
    with pytest.raises(DataDirError, match="the log begins at entry 21, but there is no usable snapshot"):
        start(fs)


def test_start_fails_when_entries_are_missing_after_the_snapshot() -> None:
    fs = SimFileSystem()
    before = start(fs)
    install(before, 20, 2)
    write(before, *entries(23, 24, 2))
    close(before)
    with pytest.raises(DataDirError, match="entry 23 follows entry 20: entries between them are missing"):
        start(fs)


def test_wal_dir_in_use_cannot_be_opened_by_another_data_dir() -> None:
    fs = SimFileSystem()
    first = start(fs)
    with pytest.raises(DataDirError, match="/data/member/wal/lock: the directory is in use"):
        open_data_dir(fs, Path("/other"), DATA / "member" / "wal", lambda _: Identity(1, 3))
    close(first)
    close(start(fs))


def test_io_error_at_start_names_the_data_dir_and_leaves_no_lock() -> None:
    fs = SimFileSystem()
    before = start(fs)
    write(before, *entries(1, 5, 1))
    close(before)
    reasons = []
    for nth in range(1, 40):
        fs.inject(Fault(nth))
        try:
            close(start(fs))
        except StartupError as error:
            reasons.append(str(error))
        fs.heal()
        close(start(fs))
    assert len(reasons) >= 10
    assert all("/data" in reason for reason in reasons)


@pytest.mark.parametrize("seed", range(20))
def test_later_wal_records_replace_earlier_entries_in_any_segment(seed: int) -> None:
    rng = Random(seed)
    fs = SimFileSystem()
    before = start(fs)
    expected: list[tuple[int, int]] = []
    for term in range(1, 60):
        first = max(1, len(expected) + 1 - rng.choice((0, 0, 1, 3, 12)))
        last = first + rng.randrange(8)
        write(before, *entries(first, last, term))
        expected[first - 1 :] = [(index, term) for index in range(first, last + 1)]
    index, term = rng.choice(expected)
    writer = before.snapshotter.create(index, term)
    writer.write(b"state")
    writer.commit()
    write(before, (log_records.SNAPSHOT_MARKER, log_records.encode_marker(index, term)))
    assert before.wal.segment_count > 3
    close(before)
    assert [(entry.index, entry.term) for entry in start(fs).entries] == expected[index:]
