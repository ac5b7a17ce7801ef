"""The seam: the real file system and the simulated one answer alike; modes and lock of the real one."""

from __future__ import annotations

import errno
import os
import re
import stat
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvserver.errors import DataDirError
from kvserver.storage import FileSystem, OsFileSystem
from tests.support.platforms import WINDOWS, needs_file_modes, needs_linux, not_on_windows
from tests.support.simfs import SimFileSystem


@pytest.fixture(params=["os", "simulated"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[FileSystem, str]:
    if request.param == "os":
        return OsFileSystem(), str(tmp_path)
    return SimFileSystem(), "/data"


def test_real_and_simulated_file_systems_behave_alike(place: tuple[FileSystem, str]) -> None:
    fs, root = place
    directory = f"{root}/a/b"
    assert not fs.is_dir(directory)
    fs.mkdir(directory)
    fs.mkdir(directory)
    assert fs.is_dir(directory)
    assert fs.listdir(f"{root}/a") == ["b"]
    file = fs.open(f"{directory}/one", create=True)
    with pytest.raises(FileExistsError):
        fs.open(f"{directory}/one", create=True)
    with pytest.raises(FileNotFoundError):
        fs.open(f"{directory}/two")
    with pytest.raises(FileNotFoundError):
        fs.listdir(f"{root}/none")
    assert file.pwritev((b"hello", memoryview(b" world")), 2) == 11
    assert file.pread(100, 0) == b"\0\0hello world"
    assert file.pread(5, 100) == b""
    assert file.pwritev((b"HELLO",), 2, durable=True) == 5
    file.preallocate(64)
    file.preallocate(8)
    assert file.size() == 64
    assert file.pread(100, 2) == b"HELLO world" + bytes(51)
    file.preallocate(1 << 20)
    file.pwritev((b"far",), 1 << 19)
    for offset in (1, 5, 1 << 18, (1 << 19) + 2, 1 << 20):
        ranges = file.written(offset)
        assert all(offset <= start < end <= 1 << 20 for start, end in ranges)
        for byte in (5, (1 << 19) + 2):
            assert byte < offset or any(start <= byte < end for start, end in ranges)
    file.truncate(7)
    file.fdatasync()
    assert file.pread(100, 0) == b"\0\0HELLO"
    fs.fsync_dir(directory)
    reader = fs.open(f"{directory}/one")
    with pytest.raises(OSError, match="Bad file descriptor"):
        reader.pwritev((b"x",), 0)
    fs.open(f"{directory}/two", create=True).close()
    fs.rename(f"{directory}/one", f"{directory}/two")
    assert fs.listdir(directory) == ["two"]
    assert reader.pread(100, 2) == b"HELLO"
    fs.unlink(f"{directory}/two")
    # On Windows, a deleted file's name may stay in the directory until the file is closed.
    assert WINDOWS or fs.listdir(directory) == []
    assert reader.pread(100, 2) == b"HELLO"
    for opened in (file, reader):
        opened.close()
        opened.close()
    with pytest.raises(FileNotFoundError):
        fs.unlink(f"{directory}/two")
    assert fs.listdir(directory) == []
    lock = fs.lock(f"{root}/lock")
    with pytest.raises(DataDirError, match="in use by"):
        fs.lock(f"{root}/lock")
    lock.release()
    lock.release()
    fs.lock(f"{root}/lock").release()


def test_mkdir_succeeds_when_another_process_creates_the_directory_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make = os.mkdir

    def too_late(path: str, mode: int) -> None:
        make(path, mode)
        make(path, mode)

    monkeypatch.setattr(os, "mkdir", too_late)
    OsFileSystem().mkdir(f"{tmp_path}/cluster/member")
    assert os.path.isdir(f"{tmp_path}/cluster/member")


@needs_file_modes
def test_directories_are_0700_and_files_0600_whatever_the_umask(tmp_path: Path) -> None:
    fs = OsFileSystem()
    old = os.umask(0)
    try:
        fs.mkdir(f"{tmp_path}/x/y")
        fs.open(f"{tmp_path}/x/y/file", create=True).close()
        fs.lock(f"{tmp_path}/x/lock").release()
    finally:
        os.umask(old)
    assert stat.S_IMODE((tmp_path / "x").stat().st_mode) == 0o700
    assert stat.S_IMODE((tmp_path / "x" / "y").stat().st_mode) == 0o700
    assert stat.S_IMODE((tmp_path / "x" / "y" / "file").stat().st_mode) == 0o600
    assert stat.S_IMODE((tmp_path / "x" / "lock").stat().st_mode) == 0o600


def test_directory_lock_error_names_the_holding_process(tmp_path: Path) -> None:
    path = f"{tmp_path}/lock"
    lock = OsFileSystem().lock(path)
    program = (
        "from kvserver.storage import OsFileSystem\n"
        "from kvserver.errors import DataDirError\n"
        f"try: OsFileSystem().lock({path!r})\n"
        "except DataDirError as error: print(error)\n"
    )
    answer = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=True)
    assert f"{path}: the directory is in use by process {os.getpid()}" in answer.stdout
    lock.release()
    answer = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=True)
    assert answer.stdout == ""
    # The lock is free again, because the child process released it when it exited.
    OsFileSystem().lock(path).release()


@needs_linux("fdatasync")
def test_durable_write_ends_with_fdatasync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A flag on the write is not enough, because FUSE in direct I/O mode accepts RWF_DSYNC and syncs nothing."""
    synced: list[bytes] = []
    monkeypatch.setattr(os, "fdatasync", lambda fd: synced.append(os.pread(fd, 10, 0)))
    file = OsFileSystem().open(f"{tmp_path}/file", create=True)
    assert file.pwritev((b"abc",), 0) == 3
    assert file.pwritev((b"d",), 3, durable=True) == 1
    file.close()
    assert synced == [b"abcd"]


@not_on_windows("cannot delete a lock file that is held")
def test_directory_stays_locked_when_its_lock_file_is_deleted(tmp_path: Path) -> None:
    fs = OsFileSystem()
    held = fs.lock(str(tmp_path / "lock"))
    (tmp_path / "lock").unlink()
    with pytest.raises(DataDirError, match="in use"):
        fs.lock(str(tmp_path / "lock"))
    held.release()
    fs.lock(str(tmp_path / "lock")).release()


@not_on_windows("has no fcntl")
def test_full_fsync_falls_back_to_fsync_only_where_it_is_unsupported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    errors = iter([errno.ENOTSUP, errno.EIO])

    def full_fsync(*_: int) -> None:
        raise OSError(next(errors), "failed")

    file = OsFileSystem().open(str(tmp_path / "file"), create=True)
    with monkeypatch.context() as patch:
        patch.setattr("kvserver.system.disk_sync._FULL_FSYNC", 51)
        patch.setattr("fcntl.fcntl", full_fsync)
        patch.setattr(os, "fsync", synced.append)
        file.fdatasync()
        with pytest.raises(OSError, match="failed"):
            file.fdatasync()
    file.close()
    assert len(synced) == 1


@needs_linux("SEEK_DATA")
@pytest.mark.parametrize("code", [errno.ENXIO, errno.EINVAL], ids=["reports only holes", "reports no holes"])
def test_whole_file_counts_as_written_if_seek_data_misses_its_header(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    (tmp_path / "file").write_bytes(b"header and frames")
    monkeypatch.setattr(os, "lseek", Mock(side_effect=OSError(code, os.strerror(code))))
    with closing(OsFileSystem().open(str(tmp_path / "file"))) as file:
        assert file.written(6) == [(6, 17)]
        assert file.written(17) == []


@needs_linux("SEEK_DATA")
def test_io_error_from_seek_data_is_raised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "lseek", Mock(side_effect=OSError(errno.EIO, "failed")))
    with (
        closing(OsFileSystem().open(str(tmp_path / "file"), create=True)) as file,
        pytest.raises(OSError, match="failed"),
    ):
        file.written(0)


@needs_linux("SEEK_DATA")
def test_written_ranges_omit_holes(tmp_path: Path) -> None:
    gap = 1 << 24
    with closing(OsFileSystem().open(str(tmp_path / "file"), create=True)) as file:
        file.pwritev([b"header"], 0)
        file.pwritev([b"frame"], gap)
        file.truncate(2 * gap)
        with open(tmp_path / "file", "rb", buffering=0) as raw:
            if raw.seek(0, os.SEEK_HOLE) == 2 * gap:
                pytest.skip("the file system reports no holes")
        (start, end), (later_start, later_end) = file.written(2)
    assert start == 2
    assert 6 <= end < later_start <= gap < later_end < 2 * gap


def test_product_syncs_only_through_disk_sync() -> None:
    """On macOS, ``os.fsync`` leaves the data in the drive's cache."""
    root = Path(__file__).parents[3]
    files = [*root.glob("kvserver/**/*.py"), *root.glob("recipes/**/*.py")]
    syncing = {file.name for file in files if re.search(rb"\bos\.f(data)?sync\(", file.read_bytes())}
    assert syncing == {"disk_sync.py", "windows_fs.py"}
