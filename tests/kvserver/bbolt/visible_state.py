"""What clients can see of a server: to compare one before and after its data went through a file."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest

from kvserver.proto.rpc_pb2 import (
    DeleteRangeRequest,
    HashKVRequest,
    LeaseGrantRequest,
    LeaseLeasesRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from recipes import Client, ClientError
from recipes.client.auth import Permission
from tests.support.etcd import GenuineEtcd, newest

LEASES = {11: 600, 12: 700, 13: 800}
"""Ids and TTLs."""


@dataclass(frozen=True, slots=True)
class VisibleState:
    """A server's whole content."""

    revision: int
    compact_revision: int
    hash_kv: int
    keys: dict[int, list[tuple[bytes, bytes, int, int, int, int]]]
    """By revision: key, value, create and mod revision, version, lease."""
    leases: dict[int, tuple[int, list[bytes]]]
    """Granted TTL and keys by id."""
    users: dict[str, tuple[str, ...]]
    """Roles by name."""
    roles: dict[str, tuple[Permission, ...]]


async def read_visible_state(kv: Client) -> VisibleState:
    """Look at everything that can be read."""
    hashed = await kv.rpc.maintenance.hash_kv(HashKVRequest())
    keys = {}
    for revision in range(max(1, hashed.compact_revision), hashed.header.revision + 1):
        answer = await kv.rpc.kv.range(RangeRequest(key=b"\0", range_end=b"\0", revision=revision))
        keys[revision] = [
            (one.key, one.value, one.create_revision, one.mod_revision, one.version, one.lease) for one in answer.kvs
        ]
    leases = {}
    for lease in (await kv.rpc.lease.leases(LeaseLeasesRequest())).leases:
        one = await kv.rpc.lease.time_to_live(LeaseTimeToLiveRequest(ID=lease.ID, keys=True))
        assert one.grantedTTL - 100 < one.TTL
        leases[lease.ID] = (one.grantedTTL, sorted(one.keys))
    users = {name: await kv.auth.roles_of(name) for name in await kv.auth.users()}
    roles = {name: await kv.auth.permissions(name) for name in await kv.auth.roles()}
    return VisibleState(hashed.header.revision, hashed.compact_revision, hashed.hash, keys, leases, users, roles)


async def write_random_history(kv: Client, seed: int, steps: int = 120) -> None:
    """Write, delete, lease and compact at random."""
    rng = Random(seed)
    for lease, ttl in LEASES.items():
        await kv.rpc.lease.grant(LeaseGrantRequest(ID=lease, TTL=ttl))

    def put() -> PutRequest:
        lease = rng.choice((0, 0, *LEASES))
        return PutRequest(key=b"key-%02d" % rng.randrange(30), value=rng.randbytes(rng.randrange(200)), lease=lease)

    for step in range(steps):
        if step % 40 == 30:
            revision = (await kv.maintenance.status()).revision
            await kv.compact(revision - rng.randrange(10), physical=step % 80 == 30)
        elif rng.random() < 0.2:
            await kv.rpc.kv.delete_range(DeleteRangeRequest(key=b"key-%02d" % rng.randrange(30), range_end=b"key-2"))
        elif rng.random() < 0.3:
            first = RequestOp(request_put=put())
            other = RequestOp(request_delete_range=DeleteRangeRequest(key=b"other"))
            third = RequestOp(request_put=PutRequest(key=b"another", value=b"%d" % step))
            await kv.rpc.kv.txn(TxnRequest(success=[first, other, third]))
        else:
            await kv.rpc.kv.put(put())


async def add_users(kv: Client) -> None:
    """Add root and alice, who may read some keys."""
    await kv.auth.add_user("root", "secret")
    await kv.auth.grant_role("root", "root")
    await kv.auth.add_user("alice", "wonderland")
    await kv.auth.add_role("reader")
    await kv.auth.grant_permission("reader", "read", "key-", prefix=True)
    await kv.auth.grant_role("alice", "reader")


def root(endpoint: str) -> Client:
    """Return a client that may do everything."""
    return Client(endpoint, timeout=30, user="root", password="secret")


async def check_alice(endpoint: str) -> None:
    """Check that alice can log in, and has her limits."""
    async with Client(endpoint, timeout=30, user="alice", password="wonderland") as kv:
        await kv.range("key-", prefix=True)
        with pytest.raises(ClientError, match="permission denied"):
            await kv.put("key-1", "x")


def restored_etcd(snapshot: Path, directory: Path, *flags: str) -> GenuineEtcd:
    """Return a genuine etcd, not started yet, on what its own tool made of a snapshot."""
    etcd = GenuineEtcd(release=newest(), data_dir=directory, args=["--unsafe-no-fsync"])
    peer_url = f"http://127.0.0.1:{etcd.peer_port}"
    subprocess.run(
        [
            newest().etcdutl,
            "snapshot",
            "restore",
            str(snapshot),
            f"--data-dir={directory}",
            f"--initial-cluster=default={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            *flags,
        ],
        check=True,
        capture_output=True,
        timeout=60,
    )
    return etcd
