"""A data directory is used with its own log and no other, whichever release wrote the two."""

from __future__ import annotations

import shutil
from pathlib import Path
from random import Random
from typing import Any

import pytest

from kvserver.config import Config
from kvserver.errors import ConfigError, DataDirError
from kvserver.node.start.assembly import assemble
from kvserver.node.start.initial_snapshot import InitialSnapshot, make_data_dir
from kvserver.storage import OsFileSystem
from tests.kvserver.bbolt.stores import file_of, store_of
from tests.support.member import Member
from tests.support.simfs import Image, SimFileSystem, crash_points

either_release = pytest.mark.parametrize("marked", [True, False], ids=["this release", "an earlier one"])


@pytest.fixture(autouse=True)
def _beside_a_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("backup.db").write_bytes(file_of(store_of([("put", b"orders", b"many")])))


def start(data: str, wal: str = "", *, marked: bool = True, **flags: Any) -> str:
    """Open a member's directories and close them; return their mark."""
    data_dir = assemble(Config(data_dir=data, wal_dir=wal, **flags), OsFileSystem(), Random(0)).data_dir
    data_dir.wal.close()
    data_dir.lock.release()
    if not marked:
        for path in Path().rglob(data_dir.pairing.mark):
            path.unlink()
    return data_dir.pairing.mark


def refused(data: str, wal: str, reason: str, **flags: Any) -> None:
    """Check that a start is refused, again too, that both places are named and that no file comes or goes."""

    def files() -> set[Path]:
        return {path for path in Path().rglob("*") if path.is_file() and path.name != "lock"}

    before = files()
    for _ in range(2):
        with pytest.raises(DataDirError, match=reason) as caught:
            start(data, wal, **flags)
        assert f"--data-dir={data}" in str(caught.value)
        assert (wal or f"{data}/member/wal") in str(caught.value)
    assert files() == before


@either_release
@pytest.mark.parametrize("own", ["", "disk2"])
def test_restored_data_dir_rejects_the_wal_of_the_old_cluster(marked: bool, own: str) -> None:
    start("old", "disk", marked=marked)
    start("new", own, marked=marked, initial_snapshot="backup.db")
    refused("new", "disk", "the snapshot belongs to cluster")
    assert start("new", own) != start("old", "disk")


@either_release
def test_second_restore_of_a_backup_rejects_the_wal_of_the_first(marked: bool) -> None:
    # Unlike a single server, the members of a cluster get the same ids at each restore. So only the marks that pair a
    # data directory with its WAL differ.
    members = "default=http://localhost:2380,other=http://localhost:2382"
    start("old", "disk", marked=marked, initial_snapshot="backup.db", initial_cluster=members)
    make_data_dir(OsFileSystem(), Config(data_dir="new", initial_cluster=members), InitialSnapshot("backup.db"))
    refused("new", "disk", "was used with another")


@either_release
def test_member_refuses_to_start_from_a_backup_when_its_wal_dir_holds_an_old_log(marked: bool) -> None:
    start("old", "disk", marked=marked)
    refused("new", "disk", "the data directory is new", initial_snapshot="backup.db")


@either_release
@pytest.mark.parametrize("given", ["disk", "disk/below", ""])
def test_member_refuses_to_start_when_its_wal_is_missing(marked: bool, given: str) -> None:
    start("data", "disk", marked=marked)
    Path("disk").rename("moved")
    Path("disk").mkdir()
    refused("data", given, "holds no log")
    assert not any(Path("disk").iterdir())
    start("data", "moved")


@either_release
def test_member_starts_on_a_relocated_copy_of_its_wal_and_then_rejects_the_original(marked: bool) -> None:
    start("data", marked=marked)
    refused("data", "disk", "has one of its own")
    shutil.copytree("data/member/wal", "disk")
    start("data", "disk")
    refused("data", "", "has switched to a copy")


def test_wal_may_be_opened_through_a_symlink() -> None:
    mark = start("data")
    Path("link").symlink_to("data/member/wal")
    assert start("data", "link") == start("data") == mark


def test_wal_of_another_member_with_equal_flags_is_rejected() -> None:
    start("one", "disk1")
    start("two", "disk2")
    refused("one", "disk2", "the log was used with another data directory")


def test_data_dir_of_an_older_release_rejects_the_wal_of_another_member() -> None:
    start("one", marked=False)
    start("two", "disk", marked=False, initial_cluster_token="other")
    refused("one", "disk", "the log of another member")


def test_snapshot_that_may_belong_to_another_wal_is_set_aside_with_an_unknown_suffix() -> None:
    fs = SimFileSystem()
    member = Member(fs, Config(data_dir="/one", wal_dir="/disk1"))
    member.settle()
    member.engine.request_snapshot(lambda result: None)
    member.settle()
    Member(fs, Config(data_dir="/two", wal_dir="/disk2"))
    (name,) = fs.listdir("/one/member/snap")
    fs = SimFileSystem(unmarked(fs.image()))
    Member(fs, Config(data_dir="/one", wal_dir="/disk2"))
    assert fs.listdir("/one/member/snap") == [f"{name}.unknown"]


def test_failed_first_start_can_be_retried_with_another_wal_dir() -> None:
    with pytest.raises(ConfigError, match="no peer sent the member list"):
        start("data", "disk", initial_cluster_state="existing")
    start("data", "disk2")


def test_wiped_member_gets_a_new_id_linking_its_data_dir_to_its_wal() -> None:
    mark = start("data", "disk")
    shutil.rmtree("data")
    next(Path("disk").glob("*.wal")).unlink()
    assert start("data", "disk") != mark


def unmarked(image: Image) -> Image:
    return Image({path: content for path, content in image.files.items() if "/pair-" not in path}, image.directories)


@pytest.mark.parametrize("wal", ["", "/disk"])
@pytest.mark.parametrize("upgrade", [False, True], ids=["first start", "upgrade"])
def test_data_dir_and_wal_get_matching_ids_despite_power_loss_at_any_step_of_startup(wal: str, upgrade: bool) -> None:
    config = Config(data_dir="/data", wal_dir=wal)
    before = unmarked(Member(SimFileSystem(), config).fs.image()) if upgrade else None
    fs = SimFileSystem(before, record=True)
    Member(fs, config, started=False)
    seen = set()
    for _, image in crash_points(fs.journal, before):
        seen.add(sum("/pair-" in path for path in image.files))
        after = Member(SimFileSystem(image), config, started=False).fs.disk.after([])
        of_data, of_log = (Path(path).name for path in after.files if "/pair-" in path)
        assert of_data == of_log
    assert seen == {0, 1, 2}


@pytest.mark.slow
@pytest.mark.parametrize("wal", ["", "/disk"])
def test_first_start_from_a_backup_keeps_its_data_despite_power_loss_at_any_step(wal: str) -> None:
    config = Config(data_dir="/data", wal_dir=wal, initial_snapshot="backup.db")
    fs = SimFileSystem(record=True)
    Member(fs, config, started=False)
    for _, image in crash_points(fs.journal):
        assert Member(SimFileSystem(image), config, started=False).engine.machine.store.get(b"orders")


def test_older_data_dir_with_snapshots_but_no_wal_refuses_to_start_and_keeps_the_snapshots() -> None:
    member = Member(SimFileSystem(), Config(data_dir="/data", wal_dir="/disk"))
    member.settle()
    member.engine.request_snapshot(lambda result: None)
    member.settle()
    fs = SimFileSystem(unmarked(member.fs.image()))
    fs.open("/data/member/founding", create=True).close()
    with pytest.raises(DataDirError, match="holds no log"):
        Member(fs, Config(data_dir="/data", wal_dir="/unmounted", initial_snapshot="backup.db"))
    assert fs.listdir("/data/member/snap")
