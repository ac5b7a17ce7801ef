"""Programs start whenever there is anything to start with, and say what they miss."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from pathlib import Path
from typing import Any

import pydantic
import pytest

from recipes import Client, ClientError, ConfigInvalidError, ConfigStore, Discovery, HotConfig, Service
from recipes._core.mirror import prefix_mirror
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.conftest import Connect
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

SECONDS = 60


class Settings(pydantic.BaseModel):
    pool_size: int = pydantic.Field(default=4, ge=1)
    fee_percent: float = 1.0


async def test_hot_config_starts_with_the_newest_valid_version_in_the_history(kv: Client) -> None:
    store = ConfigStore(kv, "c")
    await store.publish('{"pool_size": 1}')
    good = await store.publish('{"pool_size": 2}')
    # This canary is never promoted, so it must not be used as a fallback.
    await store.stage('{"pool_size": 3}', percent=50)
    await store.abort()
    # Publish more invalid versions than fit into one page of the history.
    for _ in range(12):
        bad = await store.publish('{"pool_size": 0}')
    async with HotConfig(kv, "c", model=Settings, default=Settings()) as config:
        assert (config.current.pool_size, config.version) == (2, good)
        assert config.last_error is not None
        assert config.last_error.mod_revision == bad
        mended = await config.publish(Settings(pool_size=5))
        await config.wait_for(lambda settings: settings.pool_size == 5, timeout=SECONDS)
        assert config.version == mended
        assert config.last_error is None


@pytest.mark.parametrize("tree", [False, True])
@pytest.mark.parametrize("compacted", [False, True])
async def test_hot_config_started_after_invalid_writes_loads_the_same_version_as_running_ones(
    kv: Client, tree: bool, compacted: bool
) -> None:
    async def put(size: int) -> int:
        return (await (kv.put("c/pool_size", str(size)) if tree else kv.put("c", {"pool_size": size}))).revision

    await ConfigStore(kv, "c", tree=tree).publish('{"pool_size": 1}')
    good = await put(2)
    async with HotConfig(kv, "c", model=Settings, tree=tree) as running:
        if not compacted:
            # Once closed, it stores no copy of the last good version, just like a process with read-only access.
            await running.close()
        await put(0)
        bad = await put(-1)
        if compacted:
            await eventually(running.store.refusals)
            await kv.compact(bad)
        async with HotConfig(kv, "c", model=Settings, tree=tree) as new:
            assert (new.current.pool_size, new.version) == (running.current.pool_size, running.version) == (2, good)


async def test_hot_config_start_prefers_a_cache_that_is_newer_than_the_history(kv: Client, tmp_path: Path) -> None:
    store = ConfigStore(kv, "c")
    await store.publish('{"pool_size": 1}')
    # A plain put creates no history entry.
    await kv.put("c", '{"pool_size": 2}')
    cache = tmp_path / "c.json"
    async with HotConfig(kv, "c", model=Settings, cache=cache) as config:
        assert config.current.pool_size == 2
    await kv.compact((await kv.put("c", "{")).revision)
    async with HotConfig(kv, "c", model=Settings) as config:
        assert config.current.pool_size == 1
    # Start twice, to check that the cache still holds the fallback version after the first start.
    for _ in range(2):
        async with HotConfig(kv, "c", model=Settings, cache=cache) as config:
            assert config.current.pool_size == 2


async def test_hot_config_does_not_start_with_its_default_when_nothing_valid_is_stored(kv: Client) -> None:
    await kv.put("c", '{"pool_size": 0}')
    config = HotConfig(kv, "c", model=Settings, default=Settings())
    with pytest.raises(ConfigInvalidError):
        await config.open()
    await kv.put("c", '{"pool_size": 7}')
    async with config:
        assert config.current.pool_size == 7


@pytest.mark.parametrize("stored", ['{"pool_size": 7}', "{"])
async def test_hot_config_without_wait_starts_with_its_default_while_the_cluster_is_unreachable(
    endpoint: str, namespace: str, connect: Connect, monkeypatch: pytest.MonkeyPatch, stored: str
) -> None:
    monkeypatch.setattr(prefix_mirror, "CACHED_START_SECONDS", 0.1)
    store = ConfigStore(await connect(), "c")
    await store.publish('{"pool_size": 7}')
    await store._client.put("c", stored)
    async with FaultProxy(endpoint) as proxy, Client(proxy.endpoint, namespace=namespace, timeout=0.3) as kv:
        proxy.cut()
        with pytest.raises(ClientError):
            await HotConfig(kv, "c", model=Settings, default=Settings()).open()
        async with HotConfig(kv, "c", model=Settings, default=Settings(), wait=False) as config:
            assert (config.current, config.version) == (Settings(), 0)
            assert config.stale_seconds > 0
            proxy.restore()
            # If the active version is invalid, the newest valid version replaces the default.
            await config.wait_for(lambda settings: settings.pool_size == 7, timeout=SECONDS)
            assert (config.last_error is None) is (stored != "{")


async def test_start_during_an_outage_logs_one_message_for_each_declaration(
    node: EmbeddedNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(prefix_mirror, "CACHED_START_SECONDS", 0.1)
    caplog.set_level(logging.WARNING)
    async with FaultProxy(node.endpoint) as proxy, Client(proxy.endpoint, timeout=SECONDS) as kv:
        proxy.cut()
        async with (
            HotConfig(kv, "config/tickets", model=Settings, default=Settings(), wait=False),
            Discovery(kv, "payments", wait=False),
        ):
            config, view = (line for line in caplog.messages if not line.endswith("retrying"))
    assert config.startswith("configuration config/tickets: started with the default, because the cluster is unreach")
    assert view.startswith("the view of service 'payments' starts empty: the cluster is unreachable (")


@dataclasses.dataclass
class Credentials:
    password: str = "hunter2"


class Undeclared:
    size: int = 1


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (Settings(), "model= is an instance of Settings: pass the class Settings, and the instance as default="),
        (Credentials(), "model= is an instance of Credentials: pass the class Credentials, and"),
        ({"size": 1}, "model= is a dict: pass a pydantic model or a dataclass that declares its fields"),
        (Undeclared, "model=Undeclared: pass a subclass of pydantic.BaseModel, or a dataclass"),
    ],
)
async def test_config_rejects_a_model_that_is_not_a_model_class(node: EmbeddedNode, model: Any, message: str) -> None:
    with pytest.raises(TypeError) as caught:
        Service("shop", endpoints=node.endpoint).config("config/shop", model)
    assert str(caught.value).startswith(message)
    assert "hunter2" not in str(caught.value)


async def test_hot_config_reports_a_misspelled_field_with_a_suggestion(
    kv: Client, caplog: pytest.LogCaptureFixture
) -> None:
    await kv.put("c", '{"fee_percnt": 3, "pool_size": 2}')
    async with HotConfig(kv, "c", model=Settings) as config:
        assert config.unknown_fields == {"fee_percnt": "fee_percent"}
        assert "ignoring the unknown field 'fee_percnt': did you mean 'fee_percent'?" in caplog.text
        await kv.put("c", '{"fee_percent": 3, "pool_size": 2}')
        await config.wait_for(lambda settings: settings.fee_percent == 3, timeout=SECONDS)
        assert config.unknown_fields == {}


class Aliased(pydantic.BaseModel):
    size: int = pydantic.Field(default=1, validation_alias=pydantic.AliasChoices("size", "pool_size"))
    host: str = pydantic.Field(validation_alias=pydantic.AliasChoices("host", "server"))


async def test_hot_config_does_not_report_a_field_alias_as_unknown(kv: Client) -> None:
    await kv.put("c.yaml", "pool_size: 3\nserver: a")
    async with HotConfig(kv, "c.yaml", model=Aliased) as config:
        assert (config.current.size, config.current.host) == (3, "a")
        assert config.unknown_fields == {}


async def test_hot_config_on_change_rejects_an_unknown_field(kv: Client) -> None:
    config = HotConfig(kv, "c", model=Settings)
    with pytest.raises(ValueError, match="Settings has no field 'pool_sise': did you mean 'pool_size'"):
        config.on_change("pool_sise")


async def test_hot_config_keeps_its_value_after_its_client_is_closed(endpoint: str, kv: Client) -> None:
    """The schema and refusals are told on the side; here the side is a client that is closed."""
    await kv.put("c", '{"pool_size": 2}')
    client = Client(endpoint, namespace=kv.namespace)
    config = await HotConfig(client, "c", model=Settings).open()
    await client.close()
    await asyncio.sleep(0)
    assert config.current.pool_size == 2
    await config.close()
