"""``kvctl snapshot`` on files: what genuine etcdutl prints of them, and ends with."""

from __future__ import annotations

import io
import shutil
import subprocess
from pathlib import Path

import pytest

from kvserver.mvcc.ranges import run
from recipes.ctl.cli import main
from tests.kvserver.bbolt.stores import file_of, store_of
from tests.support.etcd import OLD, newest


def kvctl(*arguments: str) -> tuple[int, str, str]:
    """Run a command line; return exit code, output and errors."""
    out, err = io.BytesIO(), io.BytesIO()
    code = main(list(arguments), io.BytesIO(), out, err, {})
    return code, out.getvalue().decode(), err.getvalue().decode()


@pytest.fixture
def snapshot(tmp_path: Path) -> Path:
    store = store_of([("put", b"%d" % (number % 700), b"v" * (number % 9)) for number in range(2000)])
    store.delete_range(b"5", b"6")
    run(store.compact(1500))
    path = tmp_path / "saved.db"
    path.write_bytes(file_of(store))
    return path


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(newest() is OLD, reason="etcdutl 3.5 has other columns, and no hashkv")
@pytest.mark.parametrize("output", ["simple", "json", "fields", "table", "protobuf", "other"])
@pytest.mark.parametrize(("ours", "theirs"), [("status", "snapshot status"), ("hashkv", "hashkv")])
def test_kvctl_snapshot_describes_files_like_etcdutl(snapshot: Path, output: str, ours: str, theirs: str) -> None:
    copy = snapshot.with_name("copy.db")
    # etcdutl gets a copy, because its hashkv command writes to the file.
    shutil.copy(snapshot, copy)
    command = [newest().etcdutl, *theirs.split(), str(copy), "-w", output]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    errors = "".join(line for line in done.stderr.splitlines(keepends=True) if line.startswith("Error:"))
    assert kvctl("snapshot", ours, str(snapshot), "-w", output) == (done.returncode, done.stdout, errors)


def test_snapshot_hashkv_hashes_a_given_revision_unless_compacted(snapshot: Path) -> None:
    code, hashed, _ = kvctl("snapshot", "hashkv", str(snapshot), "--rev", "1700")
    assert code == 0
    assert hashed.endswith(", 1700, 1500\n")
    code, _, errors = kvctl("snapshot", "hashkv", str(snapshot), "--rev", "1400")
    assert (code, errors) == (1, "Error: etcdserver: mvcc: required revision has been compacted\n")


def test_snapshot_restore_reports_the_data_dir_and_refuses_to_overwrite_it(snapshot: Path, tmp_path: Path) -> None:
    made = tmp_path / "made"
    code, output, errors = kvctl("snapshot", "restore", str(snapshot), f"--data-dir={made}")
    assert (code, output) == (0, "")
    assert errors.startswith(f"restored {snapshot} to {made}, for member ")
    assert (made / "member" / "snap").is_dir()
    code, _, errors = kvctl("snapshot", "restore", str(snapshot), f"--data-dir={made}")
    assert (code, errors) == (1, f'Error: data-dir "{made}" not empty or could not be read\n')


@pytest.mark.parametrize(
    ("arguments", "code", "error"),
    [
        ("", 128, "snapshot restore requires exactly one argument"),
        ("absent.db", 1, "open absent.db: no such file or directory"),
        ("absent.db --bump-revision=0 --mark-compacted", 128, "--mark-compacted required if --revision-bump > 0"),
        ("absent.db --bump-revision=5 --mark-compacted=false", 128, "--mark-compacted required if --revision-bump > 0"),
        ("absent.db --initial-cluster=a", 1, "--initial-cluster=a: expected name=url pairs separated by commas"),
    ],
)
def test_failed_snapshot_restore_creates_no_data_dir(tmp_path: Path, arguments: str, code: int, error: str) -> None:
    made = tmp_path / "made"
    found, _, errors = kvctl("snapshot", "restore", *arguments.split(), f"--data-dir={made}")
    assert found == code
    assert errors.startswith(f"Error: {error}")
    assert not made.exists()


@pytest.mark.parametrize("wal", ["", "wal"])
def test_snapshot_restore_fills_a_volume_in_place(snapshot: Path, tmp_path: Path, wal: str) -> None:
    volume = tmp_path / "volume"
    (volume / "lost+found").mkdir(parents=True)
    # A restore that was killed leaves this folder behind.
    (volume / ".restoring" / "member").mkdir(parents=True)
    flags = [f"--data-dir={volume}", f"--wal-dir={wal and volume / wal}"]
    assert kvctl("snapshot", "restore", str(snapshot), *flags)[0] == 0
    assert {path.name for path in volume.iterdir()} == {"lost+found", "member", wal} - {""}
    assert any((volume / (wal or "member/wal")).glob("*.wal"))
    assert "not empty" in kvctl("snapshot", "restore", str(snapshot), *flags)[2]
