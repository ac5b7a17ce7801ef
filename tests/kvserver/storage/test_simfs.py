"""The simulated disk is itself checked: a broken one would pass everything."""

from __future__ import annotations

import errno
from random import Random

import pytest

from tests.support.simfs import Disk, Fault, Image, Loss, PowerLossError, SimFileSystem, crash_points


def test_simfs_keeps_only_synced_data_after_a_total_power_loss() -> None:
    fs = SimFileSystem()
    file = fs.open("/data/f", create=True)
    file.pwritev((b"durable",), 0, durable=True)
    fs.power_loss(Loss.ALL, Random(0))
    # The file is lost, because its directory entry was never synced.
    assert fs.listdir("/data") == []

    fs = SimFileSystem()
    file = fs.open("/data/f", create=True)
    fs.fsync_dir("/data")
    file.pwritev((b"durable",), 0, durable=True)
    file.pwritev((b"lost",), 7)
    assert fs.image().files == {"/data/f": b"durablelost"}
    fs.power_loss(Loss.ALL, Random(0))
    assert fs.image().files == {"/data/f": b"durable"}
    with pytest.raises(OSError, match="Bad file descriptor"):
        file.pread(1, 0)


def test_simulated_fs_persists_only_the_synced_file_and_only_the_bytes_of_a_durable_write() -> None:
    fs = SimFileSystem()
    one, two = fs.open("/data/1", create=True), fs.open("/data/2", create=True)
    fs.fsync_dir("/data")
    one.pwritev((b"a",), 0)
    two.pwritev((b"b",), 0)
    two.pwritev((b"c",), 1, durable=True)
    one.fdatasync()
    assert fs.disk.after(()).files == {"/data/1": b"a", "/data/2": b"\0c"}


def test_simfs_rename_is_atomic_and_may_be_undone_without_a_directory_sync() -> None:
    fs = SimFileSystem(Image({"/data/a": b"new", "/data/b": b"old"}, ("/data",)))
    fs.rename("/data/a", "/data/b")
    images = {tuple(image.files.items()) for image in fs.disk.power_losses()}
    assert images == {(("/data/a", b"new"), ("/data/b", b"old")), (("/data/b", b"new"),)}


def test_simfs_data_lost_by_a_failed_sync_is_not_saved_by_a_second_sync() -> None:
    fs = SimFileSystem(Image({"/data/f": b""}, ("/data",)))
    file = fs.open("/data/f", write=True)
    file.pwritev((b"x",), 0)
    fs.inject(Fault(nth=1))
    with pytest.raises(OSError, match="Input/output error"):
        file.fdatasync()
    file.fdatasync()
    assert file.pread(1, 0) == b"x"
    fs.power_loss(Loss.ALL, Random(0))
    assert fs.image().files == {"/data/f": b""}


def test_simfs_power_losses_include_lost_suffixes_torn_writes_and_lost_sectors() -> None:
    fs = SimFileSystem(Image({"/data/f": bytes(2048)}, ("/data",)))
    fs.open("/data/f", write=True).pwritev((b"x" * 1536,), 0)
    contents = {image.files["/data/f"].rstrip(b"\0") for image in fs.disk.power_losses()}
    assert {b"", b"x" * 512, b"x" * 1024, b"x" * 1536, b"x" * 24, b"x" * 1535} <= contents
    assert bytes(512) + b"x" * 1024 in contents
    assert b"x" * 512 + bytes(512) + b"x" * 512 in contents


@pytest.mark.parametrize("loss", Loss)
def test_simfs_random_power_loss_is_determined_by_its_seed(loss: Loss) -> None:
    def lose(seed: int) -> Image:
        fs = SimFileSystem()
        for number in range(5):
            fs.open(f"/data/{number}", create=True).pwritev((Random(number).randbytes(3000),), 100)
        fs.power_loss(loss, Random(seed))
        return fs.image()

    assert lose(1) == lose(1)
    if loss in (Loss.SUFFIX, Loss.SECTORS):
        assert any(lose(1) != lose(seed) for seed in range(2, 8))


def test_simulated_fs_injects_one_shot_or_persistent_faults_and_enospc_spares_reads() -> None:
    fs = SimFileSystem(Image({"/data/f": b"abc"}, ("/data",)))
    file = fs.open("/data/f", write=True)
    once = fs.inject(Fault(nth=2))
    file.pread(1, 0)
    with pytest.raises(OSError, match="Input/output"):
        file.pread(1, 0)
    file.pread(1, 0)
    assert once.hits == 1
    fs.heal()
    full = fs.inject(Fault(nth=1, error=errno.ENOSPC, sticky=True))
    assert file.pread(1, 0) == b"a"
    for _ in range(2):
        with pytest.raises(OSError, match="No space left"):
            file.preallocate(100)
    assert full.hits == 2
    fs.heal()
    fs.inject(Fault(nth=1, short=True))
    assert file.pwritev((b"1234",), 0) == 2


def test_simulated_fs_power_loss_before_a_write_is_synced_may_keep_or_lose_its_data() -> None:
    fs = SimFileSystem(Image({"/data/f": b""}, ("/data",)))
    file = fs.open("/data/f", write=True)
    fs.crash_at(2)
    with pytest.raises(PowerLossError):
        # The power loss happens after the write, but before the sync.
        file.pwritev((b"x",), 0, durable=True)
    assert {image.files["/data/f"] for image in fs.disk.power_losses()} == {b"", b"x"}


def test_simulated_fs_crash_states_list_only_the_labels_recorded_before_the_crash() -> None:
    fs = SimFileSystem(record=True)
    fs.open("/data/f", create=True)
    fs.fsync_dir("/data")
    fs.mark("made")
    assert fs.journal is not None
    points = [(tuple(marks), "/data/f" in image.files) for marks, image in crash_points(fs.journal)]
    assert ((), False) in points
    assert ((), True) in points
    assert (("made",), True) in points
    assert (("made",), False) not in points


def test_simfs_disk_starts_with_the_contents_of_its_image() -> None:
    image = Image({"/data/a": b"1", "/data/d/b": b"2"}, ("/data", "/data/d"))
    assert Disk(image).seen() == image
    assert Disk(image).power_loss(Loss.ALL, Random(0)) == image
    assert image.with_file("/data/a", b"3").without("/data/d/b").files == {"/data/a": b"3"}
    assert SimFileSystem(image).listdir("/data") == ["a", "d"]
