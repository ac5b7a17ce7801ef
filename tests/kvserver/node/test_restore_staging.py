"""A restore works into any empty directory, can be repeated after an interruption, and deletes only its own files."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from kvserver.cluster.bootstrap.cluster_dir import ClusterDir
from kvserver.cluster.bootstrap.initial_state import stage
from kvserver.config import Config
from kvserver.errors import DataDirError
from kvserver.node.start.assembly import assemble
from kvserver.node.start.initial_snapshot import InitialSnapshot, make_data_dir
from kvserver.storage import OsFileSystem
from kvserver.system.runtime import system_rng
from tests.kvserver.bbolt.stores import file_of, store_of
from tests.support.member import OPTIONS
from tests.support.platforms import needs_linux, not_on_windows

pytestmark = [pytest.mark.slow, not_on_windows("has other rules for links, modes and open files")]

STORE = store_of([("put", b"colour", b"blue")])
BACKUP = file_of(STORE)


@pytest.fixture(autouse=True)
def _work_beside_a_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    write_backup("backup.db")


def write_backup(name: str) -> Path:
    path = Path(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(BACKUP)
    return path


def restore(data_dir: str = "data", wal_dir: str = "", source: str = "backup.db") -> None:
    make_data_dir(OsFileSystem(), Config(data_dir=data_dir, wal_dir=wal_dir), InitialSnapshot(source))


def check_restored(data_dir: str = "data", wal_dir: str = "") -> None:
    assembly = assemble(Config(data_dir=data_dir, wal_dir=wal_dir), OsFileSystem(), system_rng())
    assembly.data_dir.wal.close()
    assembly.data_dir.lock.release()
    assert assembly.engine.machine.store.range(b"\0", b"\0") == STORE.range(b"\0", b"\0")


def interrupted_restores(wal_dir: str = "") -> list[Path]:
    """Restore, and return a copy of the working directory from before each sync of a directory."""
    copies: list[Path] = []

    class CopyingFileSystem(OsFileSystem):
        def fsync_dir(self, path: str) -> None:
            copies.append(shutil.copytree(".", Path.cwd().with_name(str(len(copies))), symlinks=True))

    # Small segments keep the copies cheap.
    with mock.patch("kvserver.node.start.data_dir.WalOptions", return_value=OPTIONS):
        make_data_dir(CopyingFileSystem(), Config(data_dir="data", wal_dir=wal_dir), InitialSnapshot("backup.db"))
    return copies


@pytest.mark.parametrize("wal_dir", ["", "log", "data/logs/first"])
@pytest.mark.parametrize("existing", ["data", "data/lost+found"])
def test_restore_can_be_repeated_after_a_kill_at_any_step(existing: str, wal_dir: str) -> None:
    os.makedirs(existing)
    for copy in interrupted_restores(wal_dir):
        os.chdir(copy)
        if not os.path.exists("data/member"):
            restore(wal_dir=wal_dir)
            assert not list(copy.rglob("*.restoring"))
        check_restored(wal_dir=wal_dir)


def test_restore_can_be_repeated_after_its_last_rename_has_failed() -> None:
    rename = Path.rename

    def fail_for_data_dir(path: Path, target: Path) -> None:
        if target.name == "data":
            raise OSError(errno.EIO, "Input/output error")
        rename(path, target)

    with mock.patch.object(Path, "rename", fail_for_data_dir), pytest.raises(DataDirError, match="Input/output"):
        restore(wal_dir="log")
    restore(wal_dir="log")
    check_restored(wal_dir="log")


@pytest.mark.parametrize("real", ["data", "target-of-a-symlink"])
def test_empty_directory_stays_empty_until_the_last_step(real: str) -> None:
    os.mkdir(real, 0o755)
    if real != "data":
        os.symlink(real, "data")
    *unfinished, _ = interrupted_restores()
    assert [os.listdir(copy / "data") for copy in unfinished] == [[]] * len(unfinished)
    assert os.stat("data").st_mode & 0o777 == 0o700
    assert os.path.samefile("data", real)
    check_restored()


def test_restore_does_not_create_the_target_of_a_dangling_symlink() -> None:
    os.symlink("unmounted/data", "data")
    with pytest.raises(DataDirError, match="data: cannot be created"):
        restore()
    assert sorted(os.listdir()) == ["backup.db", "data"]


def test_restore_fills_the_working_directory() -> None:
    os.mkdir("data")
    os.chdir("data")
    restore(".", source="../backup.db")
    check_restored(".")


@needs_linux("mount namespaces")
@pytest.mark.processes
@pytest.mark.parametrize(
    ("script", "real"),
    [
        pytest.param('mount --bind volume parent/data && "$@"', "volume", id="bind mount"),
        pytest.param('chmod 500 parent && setpriv --bounding-set=-all "$@"', "parent/data", id="read-only parent"),
    ],
)
def test_restore_fills_a_directory_that_cannot_be_replaced(script: str, real: str) -> None:
    if not shutil.which("unshare") or subprocess.run(["unshare", "-rm", "true"], check=False).returncode:
        pytest.skip("cannot create a private mount namespace")
    os.mkdir("volume")
    os.makedirs("parent/data")
    command = [Path(sys.executable).with_name("kvctl"), "snapshot", "restore", "backup.db", "--data-dir=parent/data"]
    subprocess.run(["unshare", "-rm", "sh", "-c", script, "sh", *command], check=True)
    assert os.listdir(real) == ["member"]
    check_restored(real)


@pytest.mark.parametrize(
    "name",
    ["data.restoring", "data.restoring/member", "data.restoring/a.db", "data/.restoring/a.db", "log.restoring/a.db"],
)
def test_restore_keeps_the_users_files_in_its_temporary_directories(name: str) -> None:
    path = write_backup(name)
    with pytest.raises(DataDirError, match=f"would delete {name}; move it elsewhere"):
        restore(wal_dir="log")
    path.rename("moved.db")
    restore(wal_dir="log", source="moved.db")
    check_restored(wal_dir="log")


def test_restore_keeps_its_source_among_the_files_of_an_interrupted_restore() -> None:
    path = write_backup("data.restoring/member/snap/db")
    with pytest.raises(DataDirError, match=f"would delete {path}"):
        restore(source=str(path))
    assert path.read_bytes() == BACKUP


def test_restore_keeps_the_log_of_another_member() -> None:
    restore("other", "log")
    restore("data.restoring")
    with pytest.raises(DataDirError, match='wal-dir "log" exists'):
        restore(wal_dir="log")
    check_restored("other", "log")


def test_restore_keeps_a_committed_log_despite_a_leftover() -> None:
    restore(wal_dir="log")
    shutil.copytree("data", "data.restoring")
    with pytest.raises(DataDirError, match="not empty"):
        restore(wal_dir="log")
    check_restored(wal_dir="log")


def test_kvserver_restore_keeps_a_source_that_it_has_staged_before() -> None:
    stage(ClusterDir(Path("data")), Path("backup.db"), None)
    [staged] = Path("data").rglob("backup.db")
    with pytest.raises(DataDirError, match=f"would delete {staged}"):
        stage(ClusterDir(Path("data")), staged, None)
    assert staged.read_bytes() == BACKUP


def test_restore_reports_an_unreadable_data_directory_as_etcd_does() -> None:
    os.mkdir("data")
    denied = PermissionError(errno.EACCES, "Permission denied")
    real_stat = os.stat

    # A directory's mode would not restrict root, so the test simulates the errors.
    def stat(path: Path, *, follow_symlinks: bool = True) -> os.stat_result:
        if Path("data") in Path(path).parents:
            raise denied
        return real_stat(path, follow_symlinks=follow_symlinks)

    with (
        pytest.raises(DataDirError, match='data-dir "data" not empty or could not be read'),
        mock.patch("os.stat", stat),
        mock.patch("os.listdir", side_effect=denied),
    ):
        restore()
