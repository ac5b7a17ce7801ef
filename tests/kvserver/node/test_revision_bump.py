"""No restore repeats a revision, whichever way it is made, and none is dated by a clock that is clearly wrong."""

from __future__ import annotations

import asyncio
import shutil
import time
import urllib.request
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvserver import limits
from kvserver.cluster.bootstrap import bootstrapper
from kvserver.config import Config
from kvserver.mvcc.ranges import run
from kvserver.mvcc.store import Store
from kvserver.node.start.revision_bump import bump_revision, clock_revision
from kvserver.server import Server
from recipes import Client
from recipes.ctl.inventory.space import space_report
from tests.kvserver.bbolt.stores import file_of, read_back, store_of
from tests.kvserver.cluster.machines import Machines, kvserver
from tests.kvserver.node.restores import configs, restore
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow

STORE = store_of([("put", b"k", b"old"), ("put", b"k", b"saved")])


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    path = tmp_path / "backup.db"
    path.write_bytes(file_of(STORE))
    return path


async def revision_of(members: Sequence[Config]) -> int:
    """Start the members; return the revision at which they all begin to serve."""
    async with AsyncExitStack() as stack:
        servers = await asyncio.gather(*(stack.enter_async_context(Server(config)) for config in members))
        (revision,) = {server.service.response_header().revision for server in servers}
        return revision


@pytest.mark.asyncio
@pytest.mark.parametrize("way", ["snapshot restore", "--initial-snapshot"])
async def test_second_restore_of_a_backup_starts_at_a_higher_revision_than_the_first(
    way: str, backup: Path, tmp_path: Path
) -> None:
    revisions = []
    for size in (3, 1):
        members = [
            restore(backup, config) if way == "snapshot restore" else replace(config, initial_snapshot=str(backup))
            for config in configs(tmp_path / "data", size)
        ]
        began = time.time()
        # Start only two members, because a majority is enough to bump the revision.
        revisions.append(await revision_of(members[:2]))
        assert clock_revision(began, 1) <= revisions[-1]
        assert await revision_of(members) == revisions[-1], "neither a restart nor a late member bumps again"
        shutil.rmtree(tmp_path / "data")
    assert revisions[0] < revisions[1] < 10**14


@pytest.mark.asyncio
async def test_restore_of_a_backup_with_timestamp_revisions_starts_at_the_current_time_in_microseconds(
    backup: Path, tmp_path: Path
) -> None:
    restored_yesterday = read_back(file_of(STORE), int((time.time() - 86_400) * 1e6))
    await asyncio.to_thread(backup.write_bytes, file_of(restored_yesterday))
    for attempt in ("first", "second"):
        began = int(time.time() * 1e6)
        assert began <= await revision_of([restore(backup, *configs(tmp_path / attempt))]) <= time.time() * 1e6


@pytest.mark.asyncio
async def test_metrics_report_the_revision_at_which_the_store_was_restored_from_a_backup(
    backup: Path, tmp_path: Path
) -> None:
    def read_metrics(url: str) -> str:
        with urllib.request.urlopen(f"{url}/metrics") as response:
            return str(response.read().decode())

    config = restore(backup, *configs(tmp_path), f"--bump-revision={10**15}")
    async with Server(config) as server, Client(server.client_url, timeout=SECONDS_MAX) as kv:
        await kv.compact((await kv.put("k", "new")).revision)
        report = space_report(await asyncio.to_thread(read_metrics, server.client_url))
    assert report is not None
    assert report.restore_revision == STORE.revision + 10**15


@pytest.mark.asyncio
async def test_restore_with_bump_revision_adds_exactly_that_amount(backup: Path, tmp_path: Path) -> None:
    for bump in (0, 1_000_000_000):
        (config,) = configs(tmp_path / str(bump))
        assert await revision_of([restore(backup, config, f"--bump-revision={bump}")]) == STORE.revision + bump


@pytest.mark.asyncio
async def test_restore_of_a_backup_whose_revision_exceeds_the_clock_adds_a_fixed_revision_offset(
    backup: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ahead = read_back(file_of(STORE), 8 * 10**15)
    await asyncio.to_thread(backup.write_bytes, file_of(ahead))
    (config,) = configs(tmp_path)
    assert await revision_of([restore(backup, config)]) == ahead.revision + 1 + limits.RESTORE_BUMP_REVISIONS
    assert "ahead of this clock" in caplog.text


@pytest.mark.asyncio
async def test_restored_server_does_not_start_until_the_wall_clock_is_set(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = Mock(return_value=60.0)
    monkeypatch.setattr("kvserver.server.bump_revision", partial(bump_revision, wall_clock=clock))
    config = restore(backup, *configs(tmp_path))
    waiting = Server(config)
    starting = asyncio.create_task(waiting.start())
    await eventually(lambda: "the restore is not finished: this machine's clock says 1970" in caplog.text)
    assert not starting.done()
    # Interrupt the start. The next start must still bump the revision.
    starting.cancel()
    await asyncio.wait([starting])
    clock.return_value = 1_800_000_000.0
    async with Server(config) as server, Client(server.client_url, timeout=SECONDS_MAX) as kv:
        assert (await kv.get("k")).text == "saved"
        assert (await kv.put("k", "new")).revision == 6_431_040_000_001


@pytest.mark.asyncio
async def test_restored_member_delays_startup_while_its_clock_is_behind_the_join_tokens_creation(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    clock = Mock(return_value=60.0)
    monkeypatch.setattr(bootstrapper, "time", Mock(time=clock))
    with Machines(tmp_path, 1, start=False) as machines:
        kvserver("restore", backup, "--data-dir", machines["m1"].data_dir)
        starting = asyncio.create_task(revision_of([machines["m1"].config()]))
        await eventually(lambda: "clock says 1970" in caplog.text)
        clock.return_value = time.time() - 2 * limits.JOIN_TOKEN_BOOTSTRAP_SECONDS
        await eventually(lambda: "behind the token's creation" in caplog.text)
        assert not (machines["m1"].home / "members-ca.crt").exists()
        clock.return_value = began = time.time()
        assert clock_revision(began, 1) <= await starting


def test_bumping_a_stores_revision_gives_the_same_state_as_restoring_it_at_that_revision() -> None:
    bumped, direct = read_back(file_of(STORE), 1), read_back(file_of(STORE), 10**15)
    removal = bumped.bump(direct.revision)
    unfinished = Store.restore(bumped.snapshot())
    run(removal)
    for store in (direct, unfinished):
        if removal := store.resume_compaction():
            run(removal)
    for store in (bumped, unfinished, Store.restore(bumped.snapshot())):
        assert (store.hash_kv(), store.size_bytes, file_of(store)) == (
            direct.hash_kv(),
            direct.size_bytes,
            file_of(direct),
        )
