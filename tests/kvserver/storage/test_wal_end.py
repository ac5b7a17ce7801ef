"""How recovery judges the end of the log: clean, torn, corrupt, or cut short."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from kvserver.storage import CorruptionError, OsFileSystem, Wal
from kvserver.storage.errors import IncompleteDataError
from kvserver.storage.wal import segment_path
from kvserver.storage.wal_format import HEADER_BYTES
from kvserver.storage.wal_tail import NO_TAIL, Tail, read_tail, record_tail
from kvserver.storage.wal_verification import SECTOR_BYTES, SegmentReader
from tests.kvserver.storage.logs import DIRECTORY, TINY, create, read, write
from tests.platforms import macos
from tests.support.platforms import needs_linux
from tests.support.simfs import Loss, SimFileSystem

FIRST = segment_path(DIRECTORY, 1)
SIZE = TINY.segment_bytes
EARLY, LAST = (1, b"early"), (2, Random(1).randbytes(1200))

# The last frame covers parts of three sectors.
START, END = 88, 1320


def log_image():
    fs = SimFileSystem()
    wal = create(fs)
    write(wal, EARLY)
    assert (write(wal, LAST).offset, wal.position.offset) == (START, END)
    return fs.image()


def damaged(*, size=SIZE, zeroed=range(0), flipped=None):
    image = log_image()
    content = bytearray(image.files[FIRST])
    content[zeroed.start : zeroed.stop] = bytes(len(zeroed))
    if flipped is not None:
        content[flipped] ^= 1
    return SimFileSystem(image.with_file(FIRST, bytes(content[:size])))


def reader_of(fs):
    reader = SegmentReader(fs.open(FIRST), FIRST, 1, last=True)
    list(reader.frames())
    return reader


@pytest.mark.parametrize(
    ("damage", "diagnosis"),
    [
        ({"zeroed": range(START + 1, END)}, "a partially written frame header"),
        ({"zeroed": range(START + HEADER_BYTES, END), "flipped": START + 9}, "a partially written frame header"),
        ({"size": START + HEADER_BYTES - 1}, "a partially written frame header"),
        ({"zeroed": range(START, SECTOR_BYTES)}, "a frame header with an unwritten sector"),
        ({"zeroed": range(START + HEADER_BYTES, END)}, "a partially written frame"),
        ({"zeroed": range(END - 1, END)}, "a partially written frame"),
        ({"zeroed": range(END - 1, END), "size": END}, "a partially written frame"),
        ({"zeroed": range(SECTOR_BYTES, 2 * SECTOR_BYTES)}, "a frame with an unwritten sector"),
        ({"size": END - 1}, f"a frame that extends to byte {END} in a file of {END - 1} bytes"),
    ],
)
def test_torn_frame_is_diagnosed(damage, diagnosis):
    reader = reader_of(damaged(**damage))
    assert (reader.end, reader.torn) == (START, diagnosis)


@pytest.mark.parametrize(
    ("damage", "offset", "diagnosis"),
    [
        ({"flipped": START + 500}, START, "although all its sectors were written"),
        ({"flipped": START + 500, "size": END}, START, "although all its sectors were written"),
        ({"zeroed": range(SECTOR_BYTES + 1, 2 * SECTOR_BYTES + 1)}, START, "although all its sectors were written"),
        ({"zeroed": range(SECTOR_BYTES - 1, 2 * SECTOR_BYTES - 1)}, START, "although all its sectors were written"),
        ({"zeroed": range(END - 1, END), "flipped": END}, END, "other bytes after"),
        ({"zeroed": range(START, START + HEADER_BYTES)}, START, "found bytes 0000"),
        ({"flipped": START - 1}, START - 32, f"followed by a valid frame at byte {START}"),
        ({"flipped": START - 32}, START - 32, f"followed by a valid frame at byte {START}"),
    ],
)
def test_damage_that_no_power_loss_can_cause_is_corruption(damage, offset, diagnosis):
    with pytest.raises(CorruptionError, match=diagnosis) as caught:
        read(damaged(**damage))
    assert caught.value.offset == offset


@pytest.mark.parametrize("size", [START, START + 1, START + HEADER_BYTES, END - 1, END])
def test_segment_that_was_cut_where_a_frame_may_have_followed_is_rejected(size):
    fs = damaged(size=size)
    before = fs.image()
    with pytest.raises(IncompleteDataError, match=f"was cut short from {SIZE} to {size} bytes"):
        read(fs)
    assert fs.image() == before


def test_segment_that_has_lost_only_unused_space_is_accepted():
    assert read(damaged(size=END + 1)) == [EARLY, LAST]
    assert read(damaged(size=END + 1, zeroed=range(END - 1, END))) == [EARLY]


def test_segment_that_one_large_frame_has_extended_is_complete_only_with_that_frame():
    fs = SimFileSystem()
    large = (1, Random(2).randbytes(2 * SIZE))
    write(create(fs), large)
    image = fs.image()
    assert read(SimFileSystem(image)) == [large]
    with pytest.raises(IncompleteDataError):
        read(SimFileSystem(image.with_file(FIRST, image.files[FIRST][:-8])))


def test_missing_newest_segment_is_rejected():
    fs = SimFileSystem()
    wal = create(fs)
    for _ in range(2):
        write(wal, LAST)
    second = segment_path(DIRECTORY, 2)
    with pytest.raises(IncompleteDataError, match=f"{second} is missing"):
        read(SimFileSystem(fs.image().without(second)))


def test_new_log_replaces_the_marker_of_a_deleted_one():
    fs = SimFileSystem()
    fs.mkdir(DIRECTORY)
    assert read_tail(fs, DIRECTORY) == NO_TAIL
    record_tail(fs, DIRECTORY, Tail(7, SIZE))
    write(create(fs), EARLY)
    assert read(fs) == [EARLY]


def test_highest_of_several_markers_counts_until_the_next_one_replaces_them():
    fs = SimFileSystem()
    fs.mkdir(DIRECTORY)
    for tail in (Tail(10, 900), Tail(10, 1000), Tail(9, 5000)):
        fs.open(f"{DIRECTORY}/{tail.name}", create=True)
    assert read_tail(fs, DIRECTORY) == Tail(10, 1000)
    record_tail(fs, DIRECTORY, Tail(10, 900))
    fs.power_loss(Loss.ALL, Random(0))
    assert fs.listdir(DIRECTORY) == ["0-tail-000000000000000a-900"]


def test_read_only_replay_changes_nothing_until_the_tail_is_opened(caplog):
    fs = damaged(zeroed=range(END - 8, END))
    before = fs.image()
    wal = Wal.open(fs, DIRECTORY, TINY)
    assert [record.payload for record in wal.replay(read_only=True)] == [b"early"]
    assert fs.image() == before
    wal.open_tail()
    assert f"at byte {START}: found a partially written frame" in caplog.text
    assert f"({END - 8 - START} bytes dropped" in caplog.text
    assert fs.image().files[FIRST] == before.files[FIRST][:START].ljust(SIZE, b"\0")


def test_recovery_of_an_intact_log_leaves_every_byte_as_it_was():
    fs = damaged()
    read(fs)
    assert fs.image().files[FIRST] == log_image().files[FIRST]


def test_log_without_records_is_recovered_on_a_real_file_system(tmp_path):
    Wal.create(OsFileSystem(), str(tmp_path), b"metadata", TINY).close()
    segment = Path(segment_path(str(tmp_path), 1))
    before = segment.read_bytes()
    with closing(Wal.open(OsFileSystem(), str(tmp_path), TINY)) as wal:
        assert list(wal.replay()) == []
    assert segment.read_bytes() == before


@pytest.fixture(params=["darwin", "linux"])
def on_macos(request, monkeypatch):
    """Gives ``SEEK_DATA`` the behaviour that it has on macOS, or in a Linux container with a directory of a Mac."""
    monkeypatch.setattr("os.lseek", macos.seek)
    monkeypatch.setattr("sys.platform", request.param)


def real_log(directory, *records):
    """Write each record as a frame of a log on disk, and return the path of its segment."""
    with closing(Wal.create(OsFileSystem(), str(directory), b"metadata", TINY)) as wal:
        for record in records:
            write(wal, record)
    return Path(segment_path(str(directory), 1))


@needs_linux("the simulation of macOS")
@pytest.mark.usefixtures("on_macos")
def test_damaged_frame_before_valid_ones_is_corruption_on_macos(tmp_path):
    segment = real_log(tmp_path, EARLY, LAST)
    segment.write_bytes(segment.read_bytes().replace(b"early", b"Early"))
    with (
        pytest.raises(CorruptionError, match="followed by a valid frame"),
        closing(Wal.open(OsFileSystem(), str(tmp_path), TINY)) as wal,
    ):
        list(wal.replay())


@needs_linux("the simulation of macOS")
@pytest.mark.usefixtures("on_macos")
def test_torn_last_frame_is_erased_on_macos(tmp_path):
    segment = real_log(tmp_path, EARLY, LAST)
    kept, lost = LAST[1][:600], LAST[1][600:]
    content = segment.read_bytes()
    segment.write_bytes(content[: content.index(lost)].ljust(len(content), b"\0"))
    with closing(Wal.open(OsFileSystem(), str(tmp_path), TINY)) as wal:
        assert [(record.type, record.payload) for record in wal.replay()] == [EARLY]
    assert kept not in segment.read_bytes()
