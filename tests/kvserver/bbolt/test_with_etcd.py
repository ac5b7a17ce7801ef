"""Data goes from kvserver to genuine etcd and back, and nobody can see a difference."""

from __future__ import annotations

import asyncio
import io
import shutil
from pathlib import Path

import pytest

from kvserver.bbolt.writer import CHILDREN_MAX, LEAF_BYTES
from kvserver.errors import DataDirError
from kvserver.mvcc import Store
from kvserver.node.start.bootstrap import Identity
from kvserver.node.start.data_dir import open_data_dir
from kvserver.storage import OsFileSystem
from recipes import Client
from recipes.ctl.cli import main
from tests.kvserver.bbolt.stores import file_of
from tests.kvserver.bbolt.visible_state import (
    add_users,
    check_alice,
    read_visible_state,
    restored_etcd,
    root,
    write_random_history,
)
from tests.support.clusters import ClusterProcesses
from tests.support.etcd import GenuineEtcd, newest
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes, pytest.mark.release]


async def test_genuine_etcd_restores_a_kvserver_snapshot(tmp_path: Path) -> None:
    snapshot = tmp_path / "ours.db"
    with NodeProcess() as node:
        async with Client(node.endpoint, timeout=30) as kv:
            await write_random_history(kv, seed=1)
            await add_users(kv)
            before = await read_visible_state(kv)
            await kv.maintenance.save_snapshot(snapshot)
    with restored_etcd(snapshot, tmp_path / "etcd") as etcd:
        async with Client(etcd.endpoint, timeout=30) as kv:
            assert await read_visible_state(kv) == before
            await check_writes_and_compaction(kv)
            await kv.auth.enable()
        await check_alice(etcd.endpoint)


async def test_kvserver_restores_a_genuine_etcd_snapshot(tmp_path: Path) -> None:
    snapshot = tmp_path / "theirs.db"
    with GenuineEtcd(release=newest(), args=["--unsafe-no-fsync", "--bcrypt-cost=4"]) as etcd:
        async with Client(etcd.endpoint, timeout=30) as kv:
            await write_random_history(kv, seed=2)
            await add_users(kv)
            await kv.auth.enable()
        async with root(etcd.endpoint) as kv:
            before = await read_visible_state(kv)
            await kv.maintenance.save_snapshot(snapshot)
    made = tmp_path / "made"
    arguments = ["snapshot", "restore", str(snapshot), f"--data-dir={made}", "--bump-revision=0"]
    assert await asyncio.to_thread(main, arguments, io.BytesIO(), io.BytesIO(), io.BytesIO(), {}) == 0
    with NodeProcess(data_dir=made) as node:
        async with root(node.endpoint) as kv:
            assert await read_visible_state(kv) == before
            await check_writes_and_compaction(kv)
        await check_alice(node.endpoint)


async def test_restore_imports_a_stopped_etcd_data_dir_unless_writes_are_missing(tmp_path: Path) -> None:
    etcd = GenuineEtcd(release=newest(), data_dir=tmp_path / "etcd")
    database = tmp_path / "etcd" / "member" / "snap" / "db"
    for value in ("old", "new"):
        with etcd:
            async with Client(etcd.endpoint, timeout=30) as kv:
                await kv.put("key", value)
        shutil.copy(database, tmp_path / value)
    with pytest.raises(DataDirError, match=f"restore {database} --skip-hash-check --data-dir NEW"):
        open_data_dir(OsFileSystem(), tmp_path / "etcd", tmp_path / "log", lambda _: Identity(1, 2))

    def restore(name: str) -> tuple[int, str]:
        arguments = ["snapshot", "restore", str(database), "--skip-hash-check", f"--data-dir={tmp_path / name}"]
        errors = io.BytesIO()
        return main(arguments, io.BytesIO(), io.BytesIO(), errors, {}), errors.getvalue().decode()

    assert (await asyncio.to_thread(restore, "made"))[0] == 0
    with NodeProcess(data_dir=tmp_path / "made") as node:
        async with Client(node.endpoint, timeout=30) as kv:
            assert (await kv.get("key")).value == b"new"  # type: ignore[union-attr]
    shutil.copy(tmp_path / "old", database)
    code, errors = await asyncio.to_thread(restore, "late")
    assert code == 1
    assert "etcd was not stopped cleanly, and writes would be missing" in errors


async def test_restored_cluster_has_the_same_hash_as_etcd(tmp_path: Path) -> None:
    """Three members, raised by as much, have the hash that genuine etcd has."""
    snapshot = tmp_path / "ours.db"
    with ClusterProcesses() as cluster:
        async with Client(cluster.endpoints.split(","), timeout=30) as kv:
            await write_random_history(kv, seed=3)
            before = await read_visible_state(kv)
            await kv.maintenance.save_snapshot(snapshot, cluster["m2"].endpoint)
    with ClusterProcesses(args=[f"--initial-snapshot={snapshot}"]) as cluster:
        async with Client(cluster.endpoints.split(","), timeout=30) as kv:
            after = await read_visible_state(kv)
            hashes = {
                await kv.maintenance.hash_kv(member.endpoint, revision=after.revision)
                for member in cluster.members.values()
            }
    assert after.keys == {after.revision: before.keys[before.revision]}
    assert (after.leases, after.users) == (before.leases, before.users)
    flags = (f"--bump-revision={after.revision - before.revision}", "--mark-compacted")
    with restored_etcd(snapshot, tmp_path / "etcd", *flags) as etcd:
        async with Client(etcd.endpoint, timeout=30) as kv:
            assert hashes == {await kv.maintenance.hash_kv(revision=after.revision)}


async def check_writes_and_compaction(kv: Client) -> None:
    """Check that a restored server takes writes, and compacts what it was given."""
    written = await kv.put("after", "the restore")
    await kv.compact(written.revision, physical=True)
    assert (await kv.maintenance.hash_kv()).compact_revision == written.revision


async def test_etcd_compacts_a_backup_with_one_leaf_more_than_a_branch_holds(tmp_path: Path) -> None:
    store = Store()
    for number in range(CHILDREN_MAX):
        store.put(b"%d" % number, bytes(LEAF_BYTES))
    store.put(b"last", b"old")
    store.put(b"last", b"new")
    snapshot = tmp_path / "ours.db"
    snapshot.write_bytes(file_of(store))
    with restored_etcd(snapshot, tmp_path / "etcd") as etcd:
        async with Client(etcd.endpoint, timeout=30) as kv:
            await check_writes_and_compaction(kv)
