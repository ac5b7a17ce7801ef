"""What the log costs: disk space, writes and open files."""

from __future__ import annotations

from random import Random

import pytest

from kvserver import limits
from kvserver.storage import DiskFullError, Wal, WalOptions
from kvserver.storage.wal import NEXT_NAME, segment_path
from kvserver.storage.wal_format import FLAG_LIST, RECORD_HEAD_BYTES
from kvserver.storage.wal_verification import SegmentReader
from tests.kvserver.storage.logs import DIRECTORY, TINY, create, read, sample_batches, write
from tests.support.simfs import Loss, SimFile, SimFileSystem

KIB, MIB = 1 << 10, 1 << 20
FIRST, NEXT = segment_path(DIRECTORY, 1), f"{DIRECTORY}/{NEXT_NAME}"
OPTIONS = WalOptions(segment_bytes=MIB)


def disk(capacity_bytes):
    fs = SimFileSystem()
    fs.capacity_bytes = capacity_bytes
    return fs


def size_of(fs, path):
    return len(fs.image().files[path])


def noise(size):
    return 1, Random(size).randbytes(size)


@pytest.mark.parametrize(
    ("capacity", "expected"),
    [(100 * MIB, MIB), (8 * MIB, 512 * KIB), (512 * KIB, 64 * KIB), (64 * KIB, 64 * KIB)],
)
def test_segment_takes_a_sixteenth_of_the_free_space_within_its_limits(capacity, expected):
    fs = disk(capacity)
    create(fs, OPTIONS)
    assert size_of(fs, FIRST) == expected


def test_log_is_not_created_without_room_for_the_smallest_segment():
    fs = disk(limits.WAL_SEGMENT_BYTES_MIN - 1)
    with pytest.raises(DiskFullError, match=f"cannot allocate {limits.WAL_SEGMENT_BYTES_MIN} bytes"):
        create(fs, OPTIONS)
    assert fs.listdir(DIRECTORY) == []


def test_next_segment_takes_a_third_of_what_need_not_stay_free():
    fs = disk(100 * MIB)
    wal = create(fs, OPTIONS)
    wal.bytes_to_keep_free = lambda free_bytes: free_bytes - 600 * KIB
    write(wal, noise(500 * KIB))
    assert NEXT not in fs.image().files
    write(wal, noise(13 * KIB))
    assert size_of(fs, NEXT) == 200 * KIB


@pytest.mark.parametrize("batch", [[noise(1500)], [noise(700), noise(800)]])
def test_write_that_needs_the_reserved_space_fails_and_can_be_repeated(batch):
    fs = disk(MIB)
    wal = create(fs)
    wal.bytes_to_keep_free = lambda free_bytes: free_bytes
    write(wal, noise(1200))
    with pytest.raises(DiskFullError):
        wal.write(batch)
    wal.bytes_to_keep_free = lambda free_bytes: 0
    wal.write(batch)
    assert read(fs) == [noise(1200), *batch]


def test_recovery_fits_the_last_segment_to_the_free_space():
    fs = disk(100 * MIB)
    wal = create(fs, OPTIONS)
    write(wal, noise(1000))
    end = wal.position.offset
    for available, expected in ((4 * MIB, end + 256 * KIB), (256 * KIB, end + 64 * KIB), (100 * MIB, MIB)):
        fs.capacity_bytes = end + available
        assert read(fs, options=OPTIONS) == [noise(1000)]
        fs.power_loss(Loss.ALL, Random(0))
        assert size_of(fs, FIRST) == expected


@pytest.mark.parametrize("is_reopened", [False, True])
def test_each_batch_takes_one_write_and_zeros_are_written_only_once(is_reopened, monkeypatch):
    fs = SimFileSystem()
    wal = create(fs)
    if is_reopened:
        wal = Wal.open(fs, DIRECTORY, TINY)
        list(wal.replay())
    sizes = []
    pwritev = SimFile.pwritev

    def counted(file, buffers, offset, **options):
        sizes.append(sum(map(len, buffers)))
        return pwritev(file, buffers, offset, **options)

    monkeypatch.setattr(SimFile, "pwritev", counted)
    for append in (wal.write, wal.begin) * 5:
        append([noise(100)])
    assert sizes == [128 + TINY.zero_ahead_bytes, 128, 128, 128, 128] * 2


def test_written_bytes_include_the_headers_of_new_segments():
    wal = create(SimFileSystem())
    header_bytes = wal.position.offset
    for _ in range(3):
        write(wal, noise(1500))
    assert (wal.segment_count, wal.bytes_written) == (3, 3 * 1528 + 2 * header_bytes)


@pytest.mark.parametrize(("excess", "frames"), [(0, 1), (1, 2)])
def test_batch_is_split_only_if_it_exceeds_a_frame(excess, frames):
    fs = SimFileSystem()
    half = TINY.frame_bytes_max // 2 - RECORD_HEAD_BYTES
    batch = [(1, bytes(half)), (2, bytes(half + excess))]
    create(fs).write(batch)
    stored = SegmentReader(fs.open(FIRST), FIRST, 1, last=True).frames()
    assert [(frame.record_type, frame.flags & FLAG_LIST) for frame in stored] == [(0, FLAG_LIST)] * frames
    assert read(fs) == batch


def test_begin_does_not_wait_for_the_disk_with_a_batch_that_fills_a_frame():
    fs = SimFileSystem()
    wal = create(fs)
    write(wal, noise(1))
    wal.begin([(1, bytes(TINY.frame_bytes_max // 2 - RECORD_HEAD_BYTES))] * 2)
    fs.power_loss(Loss.ALL, Random(0))
    assert read(fs) == [noise(1)]


def test_record_may_fill_a_frame_exactly():
    wal = create(SimFileSystem())
    most = TINY.frame_bytes_max - RECORD_HEAD_BYTES
    write(wal, (1, bytes(most)))
    with pytest.raises(ValueError, match=f"{most + 1} bytes, at most {most}$"):
        write(wal, (1, bytes(most + 1)))


def test_every_opened_file_is_closed(monkeypatch):
    fs, open_files = SimFileSystem(), []
    open_file = fs.open

    def tracked(*arguments, **options):
        open_files.append(open_file(*arguments, **options))
        return open_files[-1]

    def closed(file):
        open_files.remove(file)

    monkeypatch.setattr(fs, "open", tracked)
    monkeypatch.setattr(SimFile, "close", closed)
    wal = create(fs)
    for batch in sample_batches(seed=3, count=30):
        wal.write(batch)
    write(wal, noise(1500))
    wal.set_fenced(True)
    wal.close()
    assert open_files == []
    read(fs)
    assert open_files == []


def test_fence_is_set_and_cleared_durably():
    fs = SimFileSystem()
    wal = create(fs)
    for is_fenced in (False, True, True, False):
        wal.set_fenced(is_fenced)
        fs.power_loss(Loss.ALL, Random(0))
        wal = Wal.open(fs, DIRECTORY, TINY)
        assert wal.is_fenced is is_fenced
