"""A log behind the guard is neither acknowledged nor damaged once another process has changed its files."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import NoReturn

import pytest

from kvserver import limits
from kvserver.embedded import file_guard
from kvserver.embedded.file_guard import FileGuard, wait_until_quiet
from kvserver.storage import OsFileSystem, Snapshotter, Wal, WalOptions
from kvserver.storage.fs import OsFile
from tests.support.platforms import not_on_windows

pytestmark = not_on_windows("cannot move or overwrite files that are in use")

SMALL = WalOptions(segment_bytes=4096, zero_ahead_bytes=256)


class Exited(BaseException):
    """Stands for the end of the process."""


def exit_process(path: str) -> NoReturn:
    raise Exited(path)


class Store:
    """A locked log and its snapshots behind a guard, and a copy that has the first of its two records."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "store"
        self.copy = folder / "copy"
        self.guard = FileGuard(OsFileSystem(), exit_process, forbidden=str(self.path / "moved"))
        self.wal = Wal.create(self.guard, str(self.path), b"identity", SMALL)
        self.lock = self.guard.lock(str(self.path / "lock"))
        self.segment = next(self.path.glob("*.wal"))
        self.write(b"first")
        shutil.copytree(self.path, self.copy)
        self.write(b"second")
        self.snapshotter = Snapshotter(self.guard, str(self.path / "snap"))
        self.snapshot = self.path / "snap" / self.snapshotter.create(1, 1).commit().name

    def write(self, payload: bytes) -> None:
        self.wal.write([(1, payload)])

    def put_copy_back(self) -> None:
        shutil.copyfile(self.copy / self.segment.name, self.segment)

    def overwrite_snapshot_in_place(self) -> None:
        # The modification time is set explicitly, because the file system's clock may not have advanced.
        later = self.snapshot.stat().st_mtime_ns + 10**10
        self.snapshot.write_bytes(bytes(self.snapshot.stat().st_size))
        os.utime(self.snapshot, ns=(later, later))

    def put_newer_copy_back(self) -> None:
        shutil.copyfile(self.segment, self.copy / self.segment.name)
        with closing(Wal.open(OsFileSystem(), str(self.copy), SMALL)) as newer:
            newer.write([(1, b"elsewhere")])
        self.put_copy_back()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    made = Store(tmp_path)
    yield made
    made.wal.close()
    made.lock.release()


def records(path: Path) -> list[bytes]:
    with closing(Wal.open(OsFileSystem(), str(path), SMALL)) as wal:
        return [record.payload for record in wal.replay()]


CHANGES: dict[str, Callable[[Store], object]] = {
    "directory deleted": lambda store: shutil.rmtree(store.path),
    "directory moved": lambda store: store.path.rename(store.path.with_name("elsewhere")),
    "segment replaced": lambda store: (store.copy / store.segment.name).replace(store.segment),
    "older copy put back": Store.put_copy_back,
    "newer copy put back": Store.put_newer_copy_back,
    "copy in progress": lambda store: os.truncate(store.segment, 2048),
    "lock deleted": lambda store: (store.path / "lock").unlink(),
    "snapshot deleted": lambda store: store.snapshot.unlink(),
    "snapshot overwritten": lambda store: store.snapshot.write_bytes(b"other"),
    "snapshot overwritten in place": Store.overwrite_snapshot_in_place,
    "marked as moved": lambda store: (store.path / "moved").touch(),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("action", ["write", "begin and finish", "idle check", "prune"])
def test_guard_notices_a_change_before_anything_is_acknowledged_or_deleted(
    store: Store, change: str, action: str
) -> None:
    actions = {
        "write": lambda: store.write(b"third"),
        "begin and finish": lambda: (store.wal.begin([(1, b"third")]), store.wal.finish()),
        "idle check": store.guard.check,
        "prune": lambda: store.guard.unlink(str(store.snapshot)),
    }
    store.guard.check()
    CHANGES[change](store)
    with pytest.raises(Exited):
        actions[action]()


@pytest.mark.parametrize(
    ("change", "expected"),
    [("older copy put back", [b"first"]), ("newer copy put back", [b"first", b"second", b"elsewhere"])],
)
def test_guard_does_not_write_to_a_copy_that_was_put_back(store: Store, change: str, expected: list[bytes]) -> None:
    CHANGES[change](store)
    with pytest.raises(Exited):
        store.write(b"third")
    assert records(store.path) == expected


def test_guard_undoes_a_write_that_raced_with_a_restore(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    pwritev = OsFile.pwritev

    def restore_first(file: OsFile, buffers: Sequence[bytes], offset: int, *, durable: bool = False) -> int:
        monkeypatch.undo()
        store.put_copy_back()
        return pwritev(file, buffers, offset, durable=durable)

    monkeypatch.setattr(OsFile, "pwritev", restore_first)
    with pytest.raises(Exited):
        store.write(b"third")
    assert records(store.path) == [b"first"]


def test_guard_accepts_the_servers_own_changes_and_harmless_ones(store: Store, tmp_path: Path) -> None:
    for _ in range(100):
        store.write(os.urandom(200))
    assert store.wal.release_before(store.wal.position) > 1
    store.snapshotter.create(2, 1).commit()
    store.snapshotter.prune(lambda info: info.index == 2)
    shutil.copytree(store.path, tmp_path / "backup")
    for path in store.path.rglob("*"):
        path.chmod(0o700)
    store.guard.check()
    store.write(b"last")


def test_guard_accepts_touch(store: Store) -> None:
    written_at = store.snapshot.stat().st_mtime_ns
    # Repeat until the file system's clock has advanced, so that the modification time really changes.
    while store.snapshot.stat().st_mtime_ns == written_at:
        for path in store.path.rglob("*"):
            path.touch()
    store.write(b"third")
    store.snapshot.chmod(0o400)
    store.guard.check()
    assert records(store.path) == [b"first", b"second", b"third"]


def test_guard_accepts_a_new_modification_time_alone(store: Store) -> None:
    for path in store.path.rglob("*"):
        os.utime(path, (path.stat().st_atime, path.stat().st_mtime + 60))
    store.write(b"third")
    assert records(store.path) == [b"first", b"second", b"third"]


def test_start_waits_for_as_long_as_a_copy_is_in_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The changes are dated in the future, as they are if the process's clock is behind the file system's.
    now = time.time() + 3600
    changes = iter([now, now + 1, now + 2, now + 2])
    with monkeypatch.context() as patch:
        patch.setattr(file_guard, "_last_change", lambda _: next(changes))
        patch.setattr(limits, "EMBEDDED_QUIET_SECONDS", 0.001)
        patch.setattr(limits, "EMBEDDED_QUIET_SECONDS_MAX", 3600)
        wait_until_quiet(str(tmp_path))
    assert not list(changes)
