"""When a process writes its reader record and its schema, and when it saves that write."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes import Client, ConfigStore, HotConfig
from recipes.config.internals import reader_record
from recipes.config.keys import readers_prefix
from tests.recipes.config.network import Network
from tests.recipes.config.pool import CANARY, OTHERS, Pool, fork, pool_config
from tests.support.config_readers import readers_of

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest_asyncio.fixture
async def config(network: Network, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HotConfig[Pool]]:
    """An open configuration with a base, which writes its records without a delay."""
    monkeypatch.setattr("recipes.config.reader_record.DELAY_SECONDS_MAX", 0)
    async with pool_config(network, base="common", store_schema=True) as config:
        record = reader_record(config, "", None)
        await network.settle()
        yield config
        await record.close()


async def writes(kv: Client, key: str) -> int:
    """Return how often the record next to a key was written."""
    return sum(item.version for item in await kv.range(readers_prefix(key), prefix=True))


@pytest.mark.usefixtures("config")
async def test_record_follows_each_kind_of_change(network: Network, store: ConfigStore) -> None:
    async def status() -> tuple[int | None, str]:
        await network.settle()
        (reader,) = await readers_of(store)
        return reader.version, reader.state

    assert await status() == (0, "current")
    good = await store.publish({"size": 1})
    assert await status() == (good, "current")
    await store.stage({"size": 2}, labels=OTHERS)
    assert await status() == (good, "current")
    staged = await store.widen(labels=CANARY)
    assert await status() == (staged, "canary")
    await store.abort()
    assert await status() == (good, "current")
    await store.publish({"size": 0})
    assert await status() == (good, "rejected")


@pytest.mark.usefixtures("config")
async def test_change_of_one_layer_writes_no_record_for_the_other(kv: Client, network: Network) -> None:
    await kv.put("common", {"size": 2})
    await network.settle()
    assert (await writes(kv, "common"), await writes(kv, "c")) == (2, 1)


@pytest.mark.usefixtures("config")
async def test_record_is_written_again_after_a_change_that_was_undone(kv: Client, network: Network) -> None:
    # The process does not reload while it catches up with an aborted rollout of its base. Holding back its read keeps
    # it in that state while a rollout of "c" starts and ends.
    await ConfigStore(kv, "common").stage({}, labels=OTHERS)
    await network.settle()
    read = network.hold_read("common")
    await ConfigStore(kv, "common").abort()
    await network.settle()
    await ConfigStore(kv, "c").stage({}, labels=OTHERS)
    await network.settle()
    await ConfigStore(kv, "c").abort()
    await network.settle()
    read.set()
    await network.settle()
    assert await writes(kv, "c") == 2


@pytest.mark.usefixtures("config")
async def test_record_and_schema_are_written_again_after_the_store_is_replaced(
    kv: Client, network: Network, store: ConfigStore
) -> None:
    await kv.delete("c@", prefix=True)
    mirror = network.mirror("c")
    # Simulate a replaced store, whose revision is lower than the one that the mirror has seen.
    mirror.revision += 1000
    await mirror.resync()
    await network.settle()
    assert await writes(kv, "c") == 1
    assert await store.schema() is not None


async def test_forked_child_does_not_write_the_record_of_its_parent(
    kv: Client, network: Network, config: HotConfig[Pool], monkeypatch: pytest.MonkeyPatch
) -> None:
    (resume,) = fork(config, network, monkeypatch)
    resume()
    await kv.put("c", {"size": 2})
    await network.settle()
    assert (config.current.size, await writes(kv, "c")) == (2, 1)


@pytest.mark.parametrize("store_schema", [False, True])
async def test_schemas_are_stored_only_on_request(kv: Client, network: Network, store_schema: bool) -> None:
    async with pool_config(network, base="common", store_schema=store_schema):
        await network.settle()
    stored = [item.key for item in await kv.range("c", prefix=True)]
    assert stored == (["c@schema", "common@schema"] if store_schema else [])
