"""What a reload changes in a program: with a service and with the bare recipe, async and blocking."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Annotated, Any

import pytest
import pytest_asyncio
import yaml
from pydantic import BaseModel, BeforeValidator, Field

from recipes import Client, ConfigInvalidError, ConfigStore, Flag, HotConfig, Service, sync
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

KEY = "c.yaml"


class Cache(BaseModel):
    host: str = "localhost"
    port: int = 1


class Settings(BaseModel):
    price: int = Field(10, ge=1, le=100)
    key: str = Field(default_factory=secrets.token_hex)
    cache: Cache | None = None
    main: Cache = Cache(host="main")
    delays: dict[Any, Any] = {}
    codes: dict[int, Any] = {}
    origins: Annotated[list[str], BeforeValidator(lambda one: one.split(",") if isinstance(one, str) else one)] = []
    beta: Flag = Flag(True)


class Earlier(Settings):
    price: int = Field(10, le=10)
    retired: Flag = Flag()


@pytest_asyncio.fixture(params=["service", "bare", "blocking service", "blocking bare"])
async def config(request: pytest.FixtureRequest, kv: Client, endpoint: str, namespace: str) -> AsyncIterator[Any]:
    """An open configuration, which has replaced the schema of an earlier release."""
    options: dict[str, Any] = {"model": Settings, "default": Settings(), "labels": {"zone": "a"}, "instance": "web-1"}
    await kv.put(f"{KEY}@schema", Earlier.model_json_schema())
    async with AsyncExitStack() as stack:
        opened: Any
        owner: Any
        is_blocking = "blocking" in request.param
        if "service" in request.param:
            owner = (sync.Service if is_blocking else Service)("shop", endpoints=endpoint, namespace=namespace)
            opened = owner.config(KEY, **options)
        elif is_blocking:
            client = sync.Client(endpoint, namespace=namespace)
            stack.push_async_callback(asyncio.to_thread, client.close)
            owner = opened = sync.HotConfig(client, KEY, **options)
        else:
            owner = opened = HotConfig(kv, KEY, **options)
        if is_blocking:
            await asyncio.to_thread(owner.__enter__)
            stack.push_async_callback(asyncio.to_thread, lambda: owner.__exit__(None, None, None))
        else:
            await stack.enter_async_context(owner)

        async def has_schema() -> bool:
            return not (await ConfigStore(kv, KEY).check("price: 50")).problems

        await eventually(has_schema)
        yield opened


@pytest.fixture
def store(kv: Client) -> ConfigStore:
    return ConfigStore(kv, KEY)


async def arrives(config: Any, version: int) -> Any:
    await eventually(lambda: config.version == version)
    return config.current


async def test_update_changes_only_the_named_field(config: Any, store: ConfigStore) -> None:
    before = config.current
    for price in (50, 60):
        now = await arrives(config, await store.update({"price": price}))
        assert dict(now) == dict(before) | {"price": price}
    with pytest.raises(ConfigInvalidError, match=r"main\.host would be lost"):
        await store.update({"main.port": 2})


async def test_callback_sees_none_for_a_field_of_an_absent_group(config: Any, store: ConfigStore) -> None:
    calls = []
    await asyncio.to_thread(lambda: config.on_change("cache.host")(lambda old, new: calls.append((old, new))))
    for document in ("cache: {host: a}", "{}"):
        await arrives(config, await store.publish(document))
    await eventually(lambda: calls == [(None, "a"), ("a", None)])


async def test_editing_the_current_settings_does_not_hide_a_change(config: Any, store: ConfigStore) -> None:
    calls = []
    await asyncio.to_thread(config.on_change, lambda old, new: calls.append((old.main.port, new.main.port)))
    config.current.main.port = 8
    await store.publish("main: {host: main, port: 8}")
    await eventually(lambda: calls == [(1, 8)])


async def test_callback_parameters_are_checked_when_declared(config: Any, caplog: pytest.LogCaptureFixture) -> None:
    await asyncio.to_thread(config.on_change, lambda new: None)
    assert "give it the parameters (old, new)" in caplog.text


async def test_kill_switch_works_beside_a_parsed_field_and_a_rejected_version(config: Any, store: ConfigStore) -> None:
    await arrives(config, await store.publish("origins: a,b\nprice: 3"))
    await store.publish("origins: a,b\nprice: 0")
    await eventually(store.refusals)
    now = await arrives(config, await store.update({"beta.enabled": False}))
    assert (now.origins, now.price, now.beta.enabled) == (["a", "b"], 3, False)


async def test_update_of_the_rejected_field_repairs_the_active_version(config: Any, store: ConfigStore) -> None:
    await store.publish("origins: a\nprice: 0")
    await eventually(store.refusals)
    assert (await arrives(config, await store.update({"price": 2}))).origins == ["a"]


async def test_yaml_number_keys_stay_numbers(config: Any, store: ConfigStore, caplog: pytest.LogCaptureFixture) -> None:
    await store.publish("delays: {429: 30, '7': 1}\ncodes: {404: a}")
    version = await store.update({"codes.503": "b"})
    document = (await store.version(version)).document
    assert yaml.safe_load(document) == {"delays": {429: 30, "7": 1}, "codes": {404: "a", 503: "b"}}
    await arrives(config, version)
    await eventually(lambda: "delays.429: the key is read as text" in caplog.text)
    assert "codes" not in caplog.text


async def test_rollback_ends_the_canary_that_other_changes_warn_of(
    config: Any, store: ConfigStore, caplog: pytest.LogCaptureFixture
) -> None:
    good = await store.publish("price: 8")
    await store.stage("price: 50", labels={"zone": "a"})
    await eventually(store.reached)
    await store.update({"beta.enabled": False})
    assert "its version gets this change too" in caplog.text
    assert (await arrives(config, await store.rollback(good))).price == 8
    assert await store.staged() is None


async def test_aborted_canary_is_dropped_although_the_active_version_is_invalid(
    kv: Client, config: Any, store: ConfigStore
) -> None:
    good = await store.publish("price: 8")
    await arrives(config, await store.stage("price: 50", labels={"zone": "a"}))
    await kv.put(store.key, "price: 0")
    await store.abort()
    assert (await arrives(config, good)).price == 8
