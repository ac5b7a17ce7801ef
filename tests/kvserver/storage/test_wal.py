"""The log in fair weather: what goes in comes out, from any position, over segment borders, after reopening."""

from __future__ import annotations

import errno
import threading
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from kvserver import limits
from kvserver.storage import (
    OsFileSystem,
    Position,
    StorageFailedError,
    Wal,
    WalError,
    WalOptions,
)
from kvserver.storage.wal_format import encode_frame, encode_segment_header
from tests.kvserver.storage.logs import DIRECTORY, METADATA, TINY, Item, create, flat, read, sample_batches, write
from tests.support.simfs import Fault, Loss, SimFile, SimFileSystem


def test_new_wal_is_empty_and_keeps_its_metadata() -> None:
    fs = SimFileSystem()
    assert not Wal.exists(fs, DIRECTORY)
    create(fs).close()
    assert Wal.exists(fs, DIRECTORY)
    wal = Wal.open(fs, DIRECTORY, TINY)
    assert wal.metadata == METADATA
    assert list(wal.replay()) == []
    assert wal.segment_count == 1


def test_wal_replays_records_in_order_with_their_types() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    batches = sample_batches(seed=1, count=120)
    for batch in batches:
        write(wal, *batch)
    assert wal.segment_count > 10
    wal.close()
    assert read(fs) == flat(batches)
    assert read(fs) == flat(batches)


def test_wal_replay_from_a_position_begins_with_that_batch() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    batches = sample_batches(seed=2, count=40)
    positions = [write(wal, *batch) for batch in batches]
    assert positions == sorted(set(positions))
    wal.close()
    for number, position in enumerate(positions):
        assert read(fs, position) == flat(batches[number:])
    reopened = Wal.open(fs, DIRECTORY, TINY)
    replayed = list(reopened.replay())
    assert {record.position for record in replayed} == set(positions)
    assert list(reopened.replay(reopened.position)) == []
    write(reopened, (9, b"more"))
    assert [record.payload for record in reopened.replay(positions[-1])][-1] == b"more"


def test_wal_replay_from_an_invalid_position_is_rejected() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    position = write(wal, (1, b"x" * 20))
    write(wal, (1, b"y" * 20))
    for wrong in (Position(position.segment, position.offset + 8), Position(1, 1 << 20), Position(7, position.offset)):
        with pytest.raises(WalError, match="restore this member"):
            list(wal.replay(wrong))


def test_reopened_wal_is_writable_without_a_replay() -> None:
    fs = SimFileSystem()
    write(create(fs), (1, b"first"))
    wal = Wal.open(fs, DIRECTORY, TINY)
    write(wal, (2, b"second"))
    wal = Wal.open(fs, DIRECTORY, TINY)
    assert len(list(wal.replay())) == 2
    write(wal, (3, b"third"))
    assert read(fs) == [(1, b"first"), (2, b"second"), (3, b"third")]


def survivors(fs: SimFileSystem) -> list[Item]:
    """What would be read after a power loss that takes all it can."""
    return read(SimFileSystem(fs.disk.after(())))


def test_unsynced_wal_batch_becomes_durable_when_it_is_finished_or_the_next_batch_starts() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    write(wal, (1, b"zeroes the file ahead"))
    wal.begin([(1, b"a")])
    assert survivors(fs) == [(1, b"zeroes the file ahead")]
    wal.finish()
    assert survivors(fs)[1:] == [(1, b"a")]
    wal.begin([(1, b"b")])
    wal.begin([(1, b"c")])
    assert survivors(fs)[1:] == [(1, b"a"), (1, b"b")]
    write(wal, (1, b"d"))
    assert survivors(fs)[1:] == [(1, b"a"), (1, b"b"), (1, b"c"), (1, b"d")]


def test_wal_rejects_all_writes_after_a_failed_sync() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    write(wal, (1, b"kept"))
    wal.begin([(1, b"begun")])
    fs.inject(Fault(nth=1))
    for _ in range(2):
        with pytest.raises(StorageFailedError):
            wal.finish()
    with pytest.raises(StorageFailedError):
        write(wal, (1, b"later"))


def test_wal_record_larger_than_a_segment_round_trips() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    big = Random(3).randbytes(5000)
    items = [(1, b"before"), (1, big), (1, b"after"), (1, big)]
    for item in items:
        write(wal, item)
    wal.close()
    assert read(fs) == items


def test_wal_batch_larger_than_a_frame_round_trips() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    rng = Random(4)
    items: list[Item] = [(number % 255 + 1, rng.randbytes(rng.randrange(4000))) for number in range(30)]
    first = write(wal, *items)
    wal.close()
    assert read(fs) == items
    assert read(fs, first) == items


def test_wal_rejects_an_invalid_record_type_or_size_before_writing_anything() -> None:
    wal = create(SimFileSystem())
    for record_type in (0, 256, -1):
        with pytest.raises(ValueError, match="record type"):
            write(wal, (1, b"sound"), (record_type, b""))
    with pytest.raises(ValueError, match="at most"):
        write(wal, (1, b"sound"), (1, bytes(TINY.frame_bytes_max)))
    assert not list(wal.replay())
    with pytest.raises(ValueError, match="compress_bytes_min"):
        WalOptions(compress_bytes_min=4096)
    with pytest.raises(ValueError, match="frame_bytes_max"):
        WalOptions(frame_bytes_max=limits.WAL_FRAME_BYTES_MAX + 1)


def test_wal_stores_a_compressible_record_compressed() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    position = write(wal, (1, b"the same words again " * 300))
    assert wal.position.offset - position.offset < 200


def test_wal_prefix_truncation_deletes_only_whole_segments_before_the_given_position() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    batches = sample_batches(seed=5, count=60)
    positions = [write(wal, *batch) for batch in batches]
    keep = 35
    assert wal.release_before(positions[keep]) == positions[keep].segment - 1
    assert wal.release_before(positions[keep]) == 0
    assert wal.first_segment == positions[keep].segment
    wal.close()
    assert read(fs, positions[keep]) == flat(batches[keep:])
    first_kept = next(number for number, position in enumerate(positions) if position.segment == wal.first_segment)
    assert read(fs) == flat(batches[first_kept:])
    with pytest.raises(WalError, match="not 1"):
        read(fs, positions[0])


def test_wal_release_keeps_the_active_segment() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    for batch in sample_batches(seed=6, count=30):
        write(wal, *batch)
    wal.release_before(Position(1 << 40, 0))
    assert wal.segment_count == 1
    write(wal, (1, b"still works"))
    wal.close()
    assert read(fs)[-1] == (1, b"still works")


def test_failed_wal_release_is_logged_and_completed_by_the_next_release(caplog: pytest.LogCaptureFixture) -> None:
    fs = SimFileSystem()
    wal = create(fs)
    for batch in sample_batches(seed=7, count=40):
        write(wal, *batch)
    segments = wal.segment_count
    fs.inject(Fault(nth=3))
    assert wal.release_before(wal.position) == 1
    assert "cannot remove the released segment" in caplog.text
    assert wal.release_before(wal.position) == segments - 2
    write(wal, (1, b"x"))


def test_wal_preallocates_the_next_segment_before_it_is_needed() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    write(wal, (1, Random(8).randbytes(500)))
    assert "next.tmp" not in fs.listdir(DIRECTORY)
    write(wal, (1, Random(9).randbytes(700)))
    assert "next.tmp" in fs.listdir(DIRECTORY)
    wal.close()
    read(fs)
    assert "next.tmp" not in fs.listdir(DIRECTORY)


def test_wal_does_not_retry_a_failed_preallocation_on_every_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On a nearly full disk each try takes longer than the write."""
    fs = SimFileSystem()
    wal = create(fs)
    tries = []

    def preallocate(file: object, size: int) -> None:
        tries.append(size)
        raise OSError(errno.ENOSPC, "no space left")

    with monkeypatch.context() as full:
        full.setattr(SimFile, "preallocate", preallocate)
        writes = 0
        while wal.position.offset < 1900:
            write(wal, (1, b"%08d" % writes))
            writes += 1
    assert 1 <= len(tries) <= 4 < writes
    # The disk has space again, so the log continues in a new segment.
    write(wal, (1, Random(9).randbytes(400)))
    assert wal.segment_count == 2


def test_wal_create_fails_if_a_log_exists_and_open_fails_if_none_does() -> None:
    fs = SimFileSystem()
    with pytest.raises(WalError, match="no write-ahead log found"):
        Wal.open(fs, DIRECTORY)
    fs.mkdir(DIRECTORY)
    with pytest.raises(WalError, match="no write-ahead log found"):
        Wal.open(fs, DIRECTORY)
    create(fs)
    with pytest.raises(WalError, match="a write-ahead log already exists"):
        create(fs)


def test_write_to_a_closed_wal_raises() -> None:
    wal = create(SimFileSystem())
    wal.close()
    wal.close()
    with pytest.raises(WalError, match="closed"):
        write(wal, (1, b"x"))


def test_wal_rejects_all_writes_after_an_interrupted_write() -> None:
    """A later batch must never go out without an earlier one."""
    fs = SimFileSystem()
    wal = create(fs)
    write(wal, (1, b"kept"))
    fs.crash_at(1)
    with pytest.raises(BaseException, match="pwritev"):
        write(wal, (1, b"interrupted"))
    fs.crash_at(None)
    with pytest.raises(StorageFailedError):
        write(wal, (1, b"later"))
    assert read(fs) == [(1, b"kept")]


def test_wal_replay_makes_unsynced_records_of_a_killed_process_durable() -> None:
    """The page cache is read back after a kill; a vote cast on it must survive a power loss."""
    fs = SimFileSystem()
    wal = create(fs)
    write(wal, (1, b"synced"))
    # The fault hits the second operation, which is the sync after the write.
    fs.inject(Fault(nth=2, outcome="cached"))
    with pytest.raises(StorageFailedError):
        write(wal, (1, b"seen, not synced"))
    fs.restart()
    assert read(fs) == [(1, b"synced"), (1, b"seen, not synced")]
    fs.power_loss(Loss.ALL, Random(0))
    assert read(fs) == [(1, b"synced"), (1, b"seen, not synced")]


def test_wal_rejects_writes_after_a_full_disk_until_it_is_reopened() -> None:
    fs = SimFileSystem()
    wal = create(fs)
    fault = fs.inject(Fault(nth=1, error=errno.ENOSPC, sticky=True))
    with pytest.raises(StorageFailedError, match="free some"):
        write(wal, (1, b"x"))
    assert fault.hits
    fs.heal()
    with pytest.raises(StorageFailedError):
        write(wal, (1, b"y"))
    wal = Wal.open(fs, DIRECTORY, TINY)
    before = [record.payload for record in wal.replay()]
    write(wal, (1, b"z"))
    assert [payload for _, payload in read(fs)] == [*before, b"z"]


def test_wal_written_from_threads_round_trips_on_a_real_file_system(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    fs = OsFileSystem()
    directory = str(tmp_path_factory.mktemp("node") / "member" / "wal")
    wal = Wal.create(fs, directory, METADATA, WalOptions(segment_bytes=32768))
    batches = sample_batches(seed=10, count=200)
    for batch in batches:
        thread = threading.Thread(target=wal.write, args=(batch,))
        thread.start()
        thread.join()
    assert wal.segment_count > 1
    wal.close()
    reopened = Wal.open(fs, directory)
    assert [(record.type, record.payload) for record in reopened.replay()] == flat(batches)
    reopened.close()


def crc32c(crc: int, data: bytes) -> int:
    """Castagnoli's CRC, bit by bit: independent of the library in use."""
    crc ^= 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def test_wal_frame_format_matches_golden_bytes() -> None:
    """Golden bytes: logs written by an earlier version must stay readable."""
    frame, chain = encode_frame(
        segment=3, offset=48, chain=0x01020304, record_type=7, flags=0, stored=b"hello", raw_bytes=5
    )
    assert frame.hex() == "4b56574c010700000500000005000000b98b7525da2e2a8168656c6c6fffffff"
    assert crc32c(3 * 0x9E3779B1 + 48 & 0xFFFFFFFF, frame[:16]) == int.from_bytes(frame[16:20], "little")
    assert crc32c(crc32c(0x01020304, frame[:16]), b"hello") == int.from_bytes(frame[20:24], "little") == chain
    header, chain = encode_segment_header(1, 0, b"id")
    assert header.hex() == "4b56574c010004000e0000000e000000623cfb0ce294442f0100000000000000000000006964ffff"
    assert crc32c(0, header[:16]) == int.from_bytes(header[16:20], "little")
    assert crc32c(0, header[:16] + header[24:38]) == int.from_bytes(header[20:24], "little") == chain


# -- comparison with a list as the model -------------------------------------------------------------------------------

items = st.tuples(st.integers(1, 255), st.one_of(st.binary(max_size=900), st.integers(0, 3000).map(bytes)))


class LogAndList(RuleBasedStateMachine):
    """The log and its dumb twin, a list of records with their positions."""

    def __init__(self) -> None:
        super().__init__()
        self.fs = SimFileSystem()
        self.wal = create(self.fs)
        self.written: list[tuple[Position, Item]] = []
        self.begun = 0
        """How many records at the end belong to a batch that is not finished."""

    def _took(self, position: Position, batch: list[Item], *, begun: bool) -> None:
        # A batch that exceeds the frame size limit is split into several frames. Only replay checks the positions
        # inside such a batch.
        self.written += [(position, item) for item in batch]
        self.begun = len(batch) if begun else 0

    @rule(batch=st.lists(items, min_size=1, max_size=4))
    def write(self, batch: list[Item]) -> None:
        self._took(self.wal.write(batch), batch, begun=False)

    @rule(batch=st.lists(items, min_size=1, max_size=4))
    def begin(self, batch: list[Item]) -> None:
        self._took(self.wal.begin(batch), batch, begun=True)

    @rule()
    def finish(self) -> None:
        self.wal.finish()
        self.begun = 0

    @rule(loss=st.sampled_from(Loss), seed=st.integers(0, 1 << 16))
    def lose_power(self, loss: Loss, seed: int) -> None:
        self.fs.power_loss(loss, Random(seed))
        self.wal = Wal.open(self.fs, DIRECTORY, TINY)
        replayed = [(record.type, record.payload) for record in self.wal.replay()]
        if self.begun and len(replayed) < len(self.written):
            del self.written[-self.begun :]
        self.begun = 0
        assert replayed == [item for _, item in self.written]

    @precondition(lambda self: self.written)
    @rule(data=st.data())
    def replay_from(self, data: st.DataObject) -> None:
        position = data.draw(st.sampled_from(sorted({position for position, _ in self.written})))
        assert read(SimFileSystem(self.fs.image()), position) == [item for at, item in self.written if at >= position]

    @precondition(lambda self: self.written)
    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        position = data.draw(st.sampled_from([position for position, _ in self.written]))
        self.wal.release_before(position)
        first = self.wal.first_segment
        assert first <= position.segment
        # The WAL releases whole segments, so a batch of several frames may have lost its first frames.
        held = list(Wal.open(SimFileSystem(self.fs.image()), DIRECTORY, TINY).replay())
        self.written = [(at, item) for at, item in self.written if at.segment >= first]
        if len(held) != len(self.written):
            self.written = [(record.position, (record.type, record.payload)) for record in held]

    @invariant()
    def reads_back(self) -> None:
        image = SimFileSystem(self.fs.image())
        assert read(image) == [item for _, item in self.written]


@pytest.mark.slow
def test_wal_matches_a_list_model_under_random_operations() -> None:
    run_state_machine_as_test(LogAndList, settings=settings(max_examples=60, stateful_step_count=25, deadline=None))


@settings(max_examples=60, deadline=None)
@given(batches=st.lists(st.lists(items, min_size=1, max_size=4), max_size=12))
def test_arbitrary_batches_round_trip_through_the_wal(batches: list[list[Item]]) -> None:
    fs = SimFileSystem()
    wal = create(fs)
    for batch in batches:
        write(wal, *batch)
    assert read(fs) == flat(batches)
