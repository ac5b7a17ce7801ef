"""The space quota counts what arrives, together with the writes that are under way."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvserver.config import Config
from kvserver.server import Server
from recipes import Client, ClientError, Delete, Put

pytestmark = pytest.mark.asyncio

VALUE = b"x" * 400_000


@pytest.mark.parametrize("policy", ["auto", "etcd"])
async def test_a_burst_of_large_writes_stays_below_the_quota(tmp_path: Path, policy: str) -> None:
    config = Config(
        listen_client_urls=("http://127.0.0.1:0",),
        listen_peer_urls=("http://127.0.0.1:0",),
        data_dir=str(tmp_path),
        quota_backend_bytes=2_000_000,
        space_policy=policy,
    )
    async with Server(config) as server, Client(server.client_url) as kv:
        results = await asyncio.gather(*(kv.put(f"k{n}", VALUE) for n in range(12)), return_exceptions=True)
        refused = [result for result in results if isinstance(result, ClientError)]
        assert {error.message for error in refused} == {"etcdserver: mvcc: database space exceeded"}
        stored = await kv.range("k", prefix=True, keys_only=True)
        assert len(stored) == 12 - len(refused) == 4
        with pytest.raises(ClientError, match="space exceeded"):
            await kv.txn(then=[Put("another", VALUE)])
        assert (await kv.txn(then=[Delete("k", prefix=True)])).succeeded  # what makes room is never refused
