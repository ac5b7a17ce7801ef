"""The extreme values of the integers and names that a client chooses survive a backup, also to and from etcd."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from kvserver.limits import LEASE_TTL_MAX_SECONDS
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.auth_pb2 import Permission, UserAddOptions
from recipes import Client
from tests.compatibility.released.checkout import LATEST, server
from tests.kvserver.bbolt.visible_state import restored_etcd
from tests.support.clusters import ClusterProcesses
from tests.support.etcd import OLD, GenuineEtcd, newest
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes]

POSITIVE_LEASE_IDS = (1, 2**53 + 1, 2**63 - 2)
LEASE_IDS = (*POSITIVE_LEASE_IDS, 2**63 - 1, -1, -256, -(2**63))
KEYS = (b"\0", b"\xff", bytes(range(256)), b"k" * 100_000)
ETCD_NAME_BYTES_MAX = 32_768
NAMES = ("\0", " ", '"\\\n', "\uffff", "\U0010ffff", "n" * ETCD_NAME_BYTES_MAX)
LONGER_NAME = "n" * 100_000
UNKNOWN_ENUM_VALUES = (-(2**31), 2**31 - 1)


async def write_extremes(kv: Client, lease_ids: Sequence[int] = LEASE_IDS, names: Sequence[str] = NAMES) -> None:
    await kv.rpc.kv.compact(pb.CompactionRequest(revision=0, physical=True))
    for lease_id in lease_ids:
        await kv.rpc.lease.grant(pb.LeaseGrantRequest(ID=lease_id, TTL=LEASE_TTL_MAX_SECONDS))
        await kv.rpc.kv.put(pb.PutRequest(key=b"%d" % lease_id, lease=lease_id))
    for key in KEYS:
        await kv.rpc.kv.put(pb.PutRequest(key=key))
        await kv.rpc.kv.delete_range(pb.DeleteRangeRequest(key=key))
        await kv.rpc.kv.put(pb.PutRequest(key=key, value=key * 14))
    for name in names:
        await kv.rpc.auth.user_add(pb.AuthUserAddRequest(name=name, options=UserAddOptions(no_password=True)))
        await kv.rpc.auth.role_add(pb.AuthRoleAddRequest(name=name))
        await kv.rpc.auth.user_grant_role(pb.AuthUserGrantRoleRequest(user=name, role=name))
    for key, kind in zip(KEYS, (Permission.READ, Permission.READWRITE, *UNKNOWN_ENUM_VALUES), strict=True):
        permission = Permission(permType=kind, key=key, range_end=key + b"\xff")
        await kv.rpc.auth.role_grant_permission(pb.AuthRoleGrantPermissionRequest(name=names[0], perm=permission))


async def read_state(endpoint: str) -> dict[object, object]:
    """Return the keys, leases, users and roles as raw messages, which can also hold unknown enum values."""
    state: dict[object, object] = {}
    async with Client(endpoint, timeout=30) as kv:
        for item in (await kv.rpc.kv.range(pb.RangeRequest(key=b"\0", range_end=b"\0"))).kvs:
            state["key", item.key] = item
        for lease_id in await kv.leases():
            lease = await kv.rpc.lease.time_to_live(pb.LeaseTimeToLiveRequest(ID=lease_id, keys=True))
            state["lease", lease_id] = lease.grantedTTL, list(lease.keys)
        for name in await kv.auth.users():
            state["user", name] = await kv.auth.roles_of(name)
        for name in await kv.auth.roles():
            state["role", name] = list((await kv.rpc.auth.role_get(pb.AuthRoleGetRequest(role=name))).perm)
    return state


async def save(endpoint: str, path: Path) -> Path:
    async with Client(endpoint, timeout=30) as kv:
        await kv.maintenance.save_snapshot(path)
    return path


@pytest.mark.guarantee
async def test_extreme_values_survive_a_backup_and_a_restore(tmp_path: Path) -> None:
    with NodeProcess() as node:
        async with Client(node.endpoint, timeout=30) as kv:
            await write_extremes(kv, names=(*NAMES, LONGER_NAME))
        before = await read_state(node.endpoint)
        backup = await save(node.endpoint, tmp_path / "backup.db")
    assert {("lease", lease_id) for lease_id in LEASE_IDS} <= before.keys()
    with NodeProcess(args=[f"--initial-snapshot={backup}"]) as node:
        assert await read_state(node.endpoint) == before


async def test_extreme_values_survive_a_move_to_etcd_and_back(tmp_path: Path) -> None:
    with NodeProcess() as node:
        async with Client(node.endpoint, timeout=30) as kv:
            # etcd 3.5.1 loads only leases with positive ids at startup.
            await write_extremes(kv, POSITIVE_LEASE_IDS if newest() is OLD else LEASE_IDS)
        before = await read_state(node.endpoint)
        backup = await save(node.endpoint, tmp_path / "ours.db")
    with restored_etcd(backup, tmp_path / "etcd") as etcd:
        assert await read_state(etcd.endpoint) == before
        async with Client(etcd.endpoint, timeout=30) as kv:
            # etcd can delete a lease from the file only if the file has the key order that etcd expects.
            await kv.rpc.lease.revoke(pb.LeaseRevokeRequest(ID=min(await kv.leases())))
        before = await read_state(etcd.endpoint)
        backup = await save(etcd.endpoint, tmp_path / "theirs.db")
    with NodeProcess(args=[f"--initial-snapshot={backup}"]) as node:
        assert await read_state(node.endpoint) == before


@pytest.mark.release
async def test_extreme_values_that_etcd_has_written_are_restored(tmp_path: Path) -> None:
    with GenuineEtcd(args=["--unsafe-no-fsync"]) as etcd:
        async with Client(etcd.endpoint, timeout=30) as kv:
            await write_extremes(kv)
        before = await read_state(etcd.endpoint)
        backup = await save(etcd.endpoint, tmp_path / "theirs.db")
    with NodeProcess(args=[f"--initial-snapshot={backup}"]) as node:
        assert await read_state(node.endpoint) == before


async def test_last_release_restores_a_backup_without_negative_lease_ids(tmp_path: Path) -> None:
    with NodeProcess() as node:
        async with Client(node.endpoint, timeout=30) as kv:
            await write_extremes(kv, [lease_id for lease_id in LEASE_IDS if lease_id > 0], (*NAMES, LONGER_NAME))
        before = await read_state(node.endpoint)
        backup = await save(node.endpoint, tmp_path / "backup.db")
    with ClusterProcesses(server(LATEST), 1, args=[f"--initial-snapshot={backup}"]) as cluster:
        assert await read_state(cluster["m1"].endpoint) == before
