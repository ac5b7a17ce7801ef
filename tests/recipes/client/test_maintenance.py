"""Maintenance and membership calls, and what a client leaves behind."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import subprocess
import warnings
from contextlib import closing
from pathlib import Path

import pytest

from recipes import Client, ClientError, UnavailableError
from recipes.client.maintenance import DIGEST_BYTES
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.conftest import not_through_proxy
from tests.recipes.tls_front import Front
from tests.support.etcd import ETCDUTL, GenuineEtcd
from tests.support.platforms import WINDOWS
from tests.support.processes import refusing_port

pytestmark = [pytest.mark.asyncio, pytest.mark.processes]


async def test_maintenance_status_and_hash_reflect_writes(kv: Client, endpoint: str) -> None:
    written = await kv.put("k", "v")
    status = await kv.maintenance.status()
    assert status.is_leader
    assert status.revision >= written.revision
    assert status.db_size_bytes >= status.db_size_in_use_bytes > 0
    assert status.raft_index >= status.raft_applied_index > 0
    assert status.version.startswith("3.")
    assert not status.errors
    assert (await kv.maintenance.status(endpoint)).member_id == status.member_id
    first = await kv.maintenance.hash_kv()
    assert await kv.maintenance.hash_kv(endpoint, revision=first.revision) == first
    await kv.put("k", "w")
    assert (await kv.maintenance.hash_kv()).hash != first.hash
    await kv.maintenance.defragment()
    assert await kv.maintenance.alarms() == ()


@not_through_proxy("answers in place of the members")
async def test_member_list_of_a_single_node_has_the_member_id_that_status_reports(kv: Client) -> None:
    status = await kv.maintenance.status()
    (member,) = await kv.cluster.members()
    assert member.id == status.member_id
    assert not member.is_learner
    assert member.client_urls


async def test_calls_to_one_member_keep_the_tls_of_an_https_endpoint(
    node: EmbeddedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with FaultProxy(node.endpoint) as proxy:
        front = Front(proxy, tmp_path)
        monkeypatch.setenv("SSL_CERT_FILE", str(front.authority.file))
        await front.start()
        with closing(front.server):
            async with Client(f"https://{front.endpoint}") as kv:
                status = await kv.maintenance.status(str(kv.endpoints[0]))
                assert status.is_leader
                await kv.maintenance.move_leader(status.member_id)


async def test_move_leader_raises_when_the_leader_is_unreachable() -> None:
    async with Client(f"127.0.0.1:{refusing_port()}", timeout=0.2) as kv:
        with pytest.raises(UnavailableError, match="list every member"):
            await kv.maintenance.move_leader(1, timeout=0.2)


@pytest.mark.slow
async def test_client_adds_updates_and_removes_a_learner_and_reports_rejections() -> None:
    with GenuineEtcd(args=["--unsafe-no-fsync"]) as process:
        async with Client(process.endpoint, timeout=30) as kv:
            cluster = kv.cluster
            first, second = (f"http://127.0.0.1:{refusing_port()}" for _ in range(2))
            learner = await cluster.add_member(first, learner=True)
            assert learner.is_learner
            moved = await cluster.update_member(learner, [second])
            assert [member.peer_urls for member in moved if member.id == learner.id] == [(second,)]
            with pytest.raises(ClientError, match="in sync"):
                await cluster.promote_member(learner)
            with pytest.raises(ClientError, match="transferee"):
                await kv.maintenance.move_leader(12345)
            (member,) = await cluster.remove_member(learner)
            with pytest.raises(ClientError, match="learner"):
                await cluster.promote_member(member)
            with pytest.raises(ClientError, match="not found"):
                await cluster.remove_member(12345)


def check_snapshot(path: Path, size: int) -> None:
    content = path.read_bytes()
    assert len(content) == size
    assert hashlib.sha256(content[:-DIGEST_BYTES]).digest() == content[-DIGEST_BYTES:]
    assert WINDOWS or path.stat().st_mode & 0o077 == 0
    assert [found.name for found in path.parent.iterdir()] == [path.name]
    # etcdutl 3.5.1 cannot memory-map the file on Windows.
    if not WINDOWS:
        subprocess.run([ETCDUTL, "snapshot", "status", str(path)], check=True, capture_output=True, timeout=60)


@pytest.mark.slow
async def test_saved_snapshot_is_complete_and_readable(etcd: GenuineEtcd, tmp_path: Path) -> None:
    async with Client(etcd.endpoint, timeout=30) as kv:
        await kv.put("snapshot", "x" * 100_000)
        path = tmp_path / "copy.db"
        size = await kv.maintenance.save_snapshot(path)
        await asyncio.to_thread(check_snapshot, path, size)
        with pytest.raises(OSError, match="absent"):
            await kv.maintenance.save_snapshot(tmp_path / "absent" / "copy.db")


async def test_garbage_collected_unclosed_client_emits_a_resource_warning_and_ends_its_tasks(endpoint: str) -> None:
    kv = Client(endpoint, timeout=30)
    await kv.get("k")
    watcher = kv.watch("k")
    await watcher.started()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        del kv, watcher
        gc.collect()
    assert [(warning.category, "context manager" in str(warning.message)) for warning in caught] == [
        (ResourceWarning, True)
    ]
    async with asyncio.timeout(30):
        while len(asyncio.all_tasks()) > 1:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
