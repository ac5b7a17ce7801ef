"""How many requests a start and a change send one after the other."""

from __future__ import annotations

import asyncio
from typing import Any

import pydantic
import pytest

from recipes import Client, ConfigStore, HotConfig
from recipes._core.mirror import prefix_mirror
from recipes.client.transport.channel import Channel
from recipes.config import store as store_module
from tests.recipes.conftest import Connect
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


class Settings(pydantic.BaseModel):
    pool_size: int = 4
    region: str = ""


class RoundTrips:
    """Counts the longest chain of a client's requests in which each begins after the previous one has ended."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, client: Client) -> None:
        self.count = 0
        unary = Channel.unary

        async def counted(channel: Channel, *args: Any, **kwargs: Any) -> bytes:
            before = self.count
            response = await unary(channel, *args, **kwargs)
            if channel is client._channel:
                self.count = max(self.count, before + 1)
            return response

        monkeypatch.setattr(Channel, "unary", counted)


async def test_start_reads_the_document_and_the_rollout_concurrently(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await ConfigStore(kv, "c").publish('{"pool_size": 2}')
    trips = RoundTrips(monkeypatch, kv)
    async with HotConfig(kv, "c", model=Settings, base="common", store_schema=False) as config:
        assert (trips.count, config.current.pool_size) == (1, 2)


async def test_start_does_not_miss_a_promotion_between_its_reordered_reads(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = ConfigStore(kv, "c")
    await store.publish('{"pool_size": 1}')
    await store.stage('{"pool_size": 2}', labels={"zone": "a"})
    list_range = prefix_mirror.list_range
    document_read = asyncio.Event()

    async def reordered(rpc: Any, key: bytes, end: bytes) -> Any:
        if key.endswith(b"@staged"):
            await document_read.wait()
            await store.promote()
        listing = await list_range(rpc, key, end)
        document_read.set()
        return listing

    monkeypatch.setattr(prefix_mirror, "list_range", reordered)
    # Drop all events, to simulate a slow watch.
    monkeypatch.setattr(prefix_mirror.Mirror, "on_events", lambda mirror, events: None)
    monkeypatch.setattr("recipes.config.reading.watched_key.CACHED_START_SECONDS", 60)
    async with HotConfig(kv, "c", model=Settings, labels={"zone": "a"}) as config:
        assert config.current.pool_size == 2


@pytest.mark.parametrize(("base", "expected"), [(None, 2), ("common", 3)])
async def test_update_reads_once_before_it_writes_and_once_more_for_bases(
    kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch, base: str | None, expected: int
) -> None:
    store = ConfigStore(kv, "c")
    await store.publish('{"pool_size": 2}')
    await ConfigStore(kv, "common").publish('{"region": "north"}')
    async with HotConfig(await connect(), "c", model=Settings, base=base):
        await eventually(store.schema)
    trips = RoundTrips(monkeypatch, kv)
    await store.update({"pool_size": 3})
    assert trips.count == expected


async def test_editor_who_may_not_read_the_schema_or_the_readers_can_change_the_document(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store_module, "SILENT_READER_SECONDS", -1)
    with NodeProcess(args=["--bcrypt-cost=4"]) as node:
        async with Client(node.endpoint) as kv:
            for name in ("root", "editor"):
                await kv.auth.add_user(name, "pw")
                await kv.auth.add_role(name)
                await kv.auth.grant_role(name, name)
            ranges = {"c": None, "c@staged": None, "c@history/": "c@history0", "c@refused/": "c@refused0"}
            for key, end in ranges.items():
                await kv.auth.grant_permission("editor", "readwrite", key, range_end=end)
            await kv.auth.enable()
        async with Client(node.endpoint, user="editor", password="pw") as editor:
            store = ConfigStore(editor, "c")
            first = await store.publish('{"pool_size": 2}')
            second = await store.update({"pool_size": 3})
            assert [entry.version for entry in await store.history()] == [second, first]


async def test_change_is_committed_before_silent_readers_are_looked_up(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_module, "SILENT_READER_SECONDS", -1)
    store = ConfigStore(kv, "c")
    await kv.put("c@readers/processes/model/killed", "{}")
    await store.publish('{"pool_size": 2}')
    version = await store.publish('{"pool_size": 3}')
    assert await kv.get("c@readers/processes/model/killed") is None
    assert await kv.range("c@readers/", prefix=True, revision=version)
