"""Scheduled backups: each checked, the oldest removed, and a failure costs none of them."""

from __future__ import annotations

import asyncio
import errno
import logging
import threading
import time
from collections.abc import AsyncGenerator, Iterator
from operator import attrgetter
from pathlib import Path
from unittest import mock

import pytest

from kvserver import limits
from kvserver.bbolt.contents import Contents
from kvserver.config import Config
from kvserver.errors import ConfigError
from kvserver.node import scheduled_backups
from kvserver.node.scheduled_backups import Backups, check_directory
from kvserver.server import Server
from tests.kvserver.bbolt.stores import file_of, store_of
from tests.support.clock import Clock
from tests.support.failing_sync import failing_sync
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

STORE = store_of([("put", b"a", b"1")])


class Node:
    """What a member is to its backups, and a clock."""

    def __init__(self) -> None:
        self.time = 1_800_000_000.0
        self.damage = b""
        self.error: OSError | None = None

    async def snapshot(self) -> AsyncGenerator[tuple[bytes, int], None]:
        """Yield a file in three pieces."""
        data = file_of(STORE)
        yield data[:4096] + self.damage, 0
        if self.error is not None:
            raise self.error
        yield data[4096:-32], 0
        yield data[-32:], 0

    def backups(self, directory: Path, keep: int = 2, owner: str = "aa") -> Backups:
        """Return the backups of this member."""
        return Backups(
            directory,
            "m/1",
            owner=owner,
            interval_seconds=3600,
            keep=keep,
            snapshot=self.snapshot,
            now=lambda: self.time,
        )


def names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


@pytest.mark.asyncio
async def test_pruning_keeps_the_newest_backups_and_foreign_files(tmp_path: Path) -> None:
    directory = tmp_path / "new" / "backups"
    node = Node()
    backups = node.backups(directory)
    assert await backups.make()
    (directory / "m_1-20200101T000000Z.db.old").write_text("somebody's")
    (directory / "m_2-20200101T000000Z.db").write_text("another member's")
    (directory / "m_1-20200101T000000Z-aa-2.db.part").write_text("of a killed process")
    for _ in range(3):
        node.time += 3600
        assert await backups.make()
    assert names(directory) == [
        "m_1-20200101T000000Z.db.old",
        "m_1-20270115T100000Z-aa-3.db",
        "m_1-20270115T110000Z-aa-4.db",
        "m_2-20200101T000000Z.db",
    ]
    newest = directory / "m_1-20270115T110000Z-aa-4.db"
    assert newest.stat().st_mode & 0o077 == 0
    with newest.open("rb") as file:
        assert Contents(file, "newest").revision == 2
    samples = backups.samples()
    assert samples["kvserver_backup_last_success_timestamp_seconds"] == node.time
    assert samples["kvserver_backups_total"] == {("ok",): 4, ("failed",): 0}


@pytest.mark.asyncio
async def test_failed_backup_keeps_the_previous_backup(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    node = Node()
    backups = node.backups(tmp_path, keep=1)
    assert await backups.make()
    good = names(tmp_path)
    node.time += 3600
    node.damage = bytes(512)
    assert not await backups.make()
    node.damage = b""
    node.error = OSError(28, "No space left on device")
    with caplog.at_level(logging.ERROR):
        assert not await backups.make()
    assert "No space left on device; free some space" in caplog.text
    assert names(tmp_path) == good
    assert backups.samples()["kvserver_backups_total"] == {("ok",): 1, ("failed",): 2}


@pytest.mark.asyncio
async def test_restarted_member_takes_no_backup_before_the_interval_has_passed(tmp_path: Path) -> None:
    node = Node()
    assert await node.backups(tmp_path).make()
    node.time += 3590
    again = node.backups(tmp_path)
    running = asyncio.create_task(again.run())
    async with asyncio.timeout(10):
        while not again.samples()["kvserver_backup_last_success_timestamp_seconds"]:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    running.cancel()
    assert len(names(tmp_path)) == 1


@pytest.mark.asyncio
async def test_backups_dated_in_the_future_neither_delay_nor_displace_new_backups(tmp_path: Path) -> None:
    node = Node()
    node.time += 2 * 86_400
    for _ in range(9):
        assert await node.backups(tmp_path).make()
    node.time -= 2 * 86_400
    again = node.backups(tmp_path)
    running = asyncio.create_task(again.run())
    while not again.samples()["kvserver_backup_last_success_timestamp_seconds"]:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    running.cancel()
    assert names(tmp_path) == ["m_1-20270115T080000Z-aa-10.db", "m_1-20270117T080000Z-aa-9.db"]
    assert await again.make()
    assert names(tmp_path) == ["m_1-20270115T080000Z-aa-10.db", "m_1-20270115T080000Z-aa-11.db"]


@pytest.mark.asyncio
async def test_members_with_the_same_name_keep_separate_backups_in_one_directory(tmp_path: Path) -> None:
    others = ["m_1-20200101T000000Z-cc-1.db.part", "m_1-20200101T000000Z.db", "m_1-20200101T000001Z.db.part"]
    for name in others:
        (tmp_path / name).touch()
    both = [Node().backups(tmp_path, keep=1, owner=owner) for owner in ("aa", "bb")]
    for _ in range(2):
        assert all(await asyncio.gather(*(backups.make() for backups in both)))
    assert names(tmp_path) == [*others, "m_1-20270115T080000Z-aa-2.db", "m_1-20270115T080000Z-bb-2.db"]


@pytest.mark.asyncio
async def test_backup_succeeds_although_an_old_backup_cannot_be_removed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "m_1-20200101T000000Z-aa-1.db").mkdir()
    backups = Node().backups(tmp_path, keep=1)
    assert await backups.make()
    assert backups.samples()["kvserver_backups_total"] == {("ok",): 1, ("failed",): 0}
    assert "could not remove the old backup" in caplog.text


@pytest.mark.asyncio
async def test_unwritable_backup_dir_fails_the_server_start(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    config = Config(
        data_dir=f"{tmp_path}/data", backup_dir=f"{tmp_path}/file/backups", listen_client_urls=("http://127.0.0.1:0",)
    )
    with pytest.raises(ConfigError, match=r"file/backups cannot be written: not a directory.*systemd-unit"):
        await Server(config).start()
    assert names(tmp_path) == ["file"]


def test_backup_directory_check_logs_a_full_disk_instead_of_raising(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with mock.patch("tempfile.TemporaryFile", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        check_directory(tmp_path)
    assert "no space left" in caplog.text


@pytest.mark.processes
def test_server_takes_and_prunes_backups_by_backup_interval_and_backup_keep(tmp_path: Path) -> None:
    flags = [f"--backup-dir={tmp_path}", "--backup-interval=1s", "--backup-keep=2"]
    with NodeProcess(args=flags):
        seen: set[str] = set()
        deadline = time.monotonic() + 30
        while len(seen) < 4:
            assert time.monotonic() < deadline
            time.sleep(0.05)
            seen.update(path.name for path in tmp_path.glob("default-*.db"))
    # The node may have been stopped between a new backup and the removal of an old one.
    assert len(list(tmp_path.glob("*.db"))) in (2, 3)


class Hang:
    """Makes a function of the backups block until it is released."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self.released = threading.Event()
        self.threads: list[threading.Thread] = []

    def at(self, name: str) -> None:
        target = f"kvserver.node.scheduled_backups.{name}"
        function = attrgetter(name)(scheduled_backups)

        def hang(*arguments: object) -> object:
            self.threads.append(threading.current_thread())
            self.released.wait()
            return function(*arguments)

        self._monkeypatch.setattr(target, hang)

    def release(self) -> None:
        self.released.set()
        for thread in threading.enumerate():
            if thread.name == "kvserver-backup":
                thread.join()


@pytest.fixture
def hang(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hang]:
    hanging = Hang(monkeypatch)
    yield hanging
    hanging.release()


@pytest.mark.asyncio
@pytest.mark.parametrize("call", ["Backups._prepare", "_create", "_sync", "_check", "_publish"])
async def test_hung_volume_fails_backups_until_it_responds_again(
    tmp_path: Path, hang: Hang, call: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock()
    clock.control(monkeypatch, scheduled_backups)
    hang.at(call)
    backups = Node().backups(tmp_path)

    async def make_while_time_passes() -> bool:
        making = asyncio.create_task(backups.make())
        await eventually(lambda: hang.threads)
        await eventually(lambda: clock.advance(limits.BACKUP_CALL_SECONDS) or making.done())
        return making.result()

    assert not await make_while_time_passes()
    assert not await backups.make()
    assert len(hang.threads) == 1
    assert caplog.text.count("the volume is not responding") == 2
    hang.release()
    assert not any(name.endswith(".part") for name in names(tmp_path))
    assert await backups.make()
    assert backups.samples()["kvserver_backups_total"] == {("ok",): 1, ("failed",): 2}


@pytest.mark.asyncio
async def test_cancelled_backup_ends_while_the_volume_hangs_and_cleans_up_later(
    tmp_path: Path, hang: Hang, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "BACKUP_CLEANUP_SECONDS", 0)
    hang.at("_sync")
    making = asyncio.create_task(Node().backups(tmp_path).make())
    await eventually(lambda: hang.threads)
    making.cancel()
    await eventually(making.cancelled)
    # The hanging thread must be a daemon, or it would prevent the process from exiting.
    assert hang.threads[0].daemon
    hang.release()
    assert names(tmp_path) == []


@pytest.mark.asyncio
async def test_server_starts_and_stops_while_the_backup_volume_hangs(
    tmp_path: Path, hang: Hang, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limits, "BACKUP_CHECK_SECONDS", 0)
    hang.at("check_directory")
    hang.at("Backups._take_stock")
    config = Config(
        data_dir=f"{tmp_path}/data", backup_dir=f"{tmp_path}/backups", listen_client_urls=("http://127.0.0.1:0",)
    )
    async with asyncio.timeout(60), Server(config):
        await eventually(lambda: len(hang.threads) == 2)
    assert "backups could not be checked: the volume is not responding" in caplog.text


@pytest.mark.asyncio
@pytest.mark.parametrize("failing", [".", "new", "new/backups"])
@pytest.mark.parametrize(("code", "succeeds"), [(errno.EIO, False), (errno.EINVAL, True), (errno.EACCES, True)])
async def test_backup_needs_the_sync_of_each_changed_directory_unless_that_is_impossible(
    tmp_path: Path, failing: str, code: int, succeeds: bool
) -> None:
    with failing_sync(tmp_path / failing, code):
        assert await Node().backups(tmp_path / "new" / "backups").make() == succeeds
