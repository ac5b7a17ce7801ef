"""``update`` with a function of the newest settings."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr
from pydantic_settings import BaseSettings

from recipes import Client, ConfigInvalidError, ConfigStore, HotConfig, sync

pytestmark = pytest.mark.asyncio


class Settings(BaseModel):
    hosts: list[str] = []
    size: int = 1


def append(host: str) -> Any:
    return lambda now: {"hosts": [*now.hosts, host]}


@pytest.mark.parametrize("key", ["c", "c.yaml", "c.toml"])
async def test_concurrent_appends_are_all_stored(kv: Client, key: str) -> None:
    hosts = [f"host-{number}" for number in range(4)]
    await asyncio.gather(*(HotConfig(kv, key, model=Settings, default=Settings()).update(append(one)) for one in hosts))
    async with HotConfig(kv, key, model=Settings) as settings:
        assert sorted(settings.current.hosts) == hosts
        assert (await settings.store.history())[0].why == "set hosts"


async def test_blocking_function_is_called_again_after_a_conflict(endpoint: str, namespace: str) -> None:
    def run() -> list[int]:
        seen: list[int] = []
        with sync.Client(endpoint, namespace=namespace) as client:

            def double(now: Settings) -> dict[str, object]:
                if not seen:
                    client.put("c", {"size": 5})
                seen.append(now.size)
                return {"size": 2 * now.size}

            with sync.HotConfig(client, "c", model=Settings, default=Settings()) as settings:
                settings.update(double)
                return [*seen, settings.current.size]

    assert await asyncio.to_thread(run) == [1, 5, 10]


async def test_canary_version_is_computed_from_its_own_values(kv: Client, store: ConfigStore) -> None:
    await store.publish({"hosts": ["stable"]})
    await store.stage({"hosts": ["canary"]}, percent=10)
    settings = HotConfig(kv, "c", model=Settings)
    await settings.update(append("new"), size=2)
    assert (await kv.get("c")).json() == {"hosts": ["stable", "new"], "size": 2}
    await store.promote()
    assert (await kv.get("c")).json() == {"hosts": ["canary", "new"], "size": 2}


async def test_invalid_canary_version_does_not_block_the_update(kv: Client, store: ConfigStore) -> None:
    await store.publish({"size": 1})
    await store.stage({"size": "large"}, percent=10)
    await HotConfig(kv, "c", model=Settings).update(append("new"))
    assert (await kv.get("c")).json() == {"size": 1, "hosts": ["new"]}


@pytest.mark.parametrize("is_stored", [False, True])
async def test_empty_result_stores_nothing(kv: Client, store: ConfigStore, is_stored: bool) -> None:
    version = await store.publish({"size": 2}) if is_stored else 0
    assert await HotConfig(kv, "c", model=Settings, default=Settings()).update(lambda now: {}) == version
    assert len(await store.history()) == is_stored


async def test_function_may_change_only_the_canary_version(kv: Client, store: ConfigStore) -> None:
    await store.publish({"hosts": []})
    await store.stage({"hosts": ["bad"]}, percent=10)
    await HotConfig(kv, "c", model=Settings).update(lambda now: {"hosts": []} if now.hosts else {})
    assert "bad" not in (await store.staged()).document
    assert (await store.history())[0].why == "set no field"


async def test_store_refuses_a_function_and_names_the_method_that_takes_one(store: ConfigStore) -> None:
    with pytest.raises(TypeError, match=r"use HotConfig\.update"):
        await store.update(append("new"))


async def test_exception_of_the_function_reaches_the_caller_and_leaves_the_default_alone(kv: Client) -> None:
    def fail(now: Settings) -> dict[str, object]:
        now.hosts.append("half done")
        raise ValueError("sold out")

    async with HotConfig(kv, "c", model=Settings, default=Settings()) as settings:
        with pytest.raises(ValueError, match=r"^sold out$"):
            await settings.update(fail)
        with pytest.raises(TypeError, match="must return new values by field name, not Settings"):
            await settings.update(lambda now: now)
        assert (settings.current, await kv.get("c")) == (Settings(), None)


async def test_function_does_not_overwrite_a_document_that_it_cannot_read(kv: Client) -> None:
    await kv.put("c", {"hosts": ["kept", 5]})
    with pytest.raises(ConfigInvalidError, match=r"hosts\.1"):
        await HotConfig(kv, "c", model=Settings, default=Settings()).update(append("new"))


async def test_function_gets_the_version_in_use_after_a_rejection(kv: Client, store: ConfigStore) -> None:
    await store.publish({"hosts": ["old"], "size": 2})
    async with HotConfig(kv, "c", model=Settings) as settings:
        await settings._layers[-1].reports.wait_for_schema()
        version = await store.publish({"hosts": ["old"], "size": "large"})
        assert await store.wait_refusals(version, seconds=60)
        await settings.update(append("new"))
    assert (await kv.get("c")).json() == {"hosts": ["old", "new"], "size": 2}


async def test_computed_values_leave_out_the_environment(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    class Keys(BaseSettings):
        api_keys: dict[str, SecretStr] = {}

    monkeypatch.setenv("API_KEYS", '{"mail": "of-this-process"}')
    async with HotConfig(kv, "c", model=Keys, default=Keys()) as settings:
        await settings.update(lambda now: {"api_keys": {**now.api_keys, "search": "chosen"}})
    assert (await kv.get("c")).json() == {"api_keys": {"search": "chosen"}}
