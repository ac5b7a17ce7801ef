"""Applying is part of a change: failed and hanging callbacks, and the call with the first value."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from recipes import Client, ConfigStore, HotConfig, sync
from tests.recipes.config.readers import Declare, Settings, _short_delays, declare, kinds, shows
from tests.recipes.config.samples import resize
from tests.support.config_readers import readers_of
from tests.support.waiting import eventually

__all__ = ["_short_delays", "declare"]


@pytest.mark.asyncio
async def test_failed_callback_is_a_problem_until_the_same_callback_succeeds(kv: Client, declare: Declare) -> None:
    svc, settings = declare("shop", Settings())
    settings.on_change("size")(resize)
    settings.on_change("debug")(lambda old, new: None)
    async with svc:
        await shows(kv, ("shop", await settings.update(size=13), "failed"))
        await shows(kv, ("shop", await settings.update(debug=True), "failed"))
        (reader,) = await readers_of(settings.store)
        assert (reader.rejection, kinds(svc)) == ("the callback resize raised ConnectionError", ["config_not_applied"])
        assert "s3cret" not in str(svc.health().problems)
        await shows(kv, ("shop", await settings.update(size=5), "current"))
        assert kinds(svc) == []


@pytest.mark.asyncio
async def test_hanging_callback_is_a_problem_until_it_returns(
    kv: Client, declare: Declare, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.config.reading.callbacks.HUNG_SECONDS", 0.01)
    svc, settings = declare("shop", Settings())
    release = asyncio.Event()
    settings.on_change(lambda old, new: release.wait())
    async with svc:
        version = await settings.update(size=5)
        await shows(kv, ("shop", version, "failed"))
        assert "has not returned" in svc.health().problems[0].cause
        release.set()
        await shows(kv, ("shop", version, "current"))
        assert kinds(svc) == []


@pytest.mark.asyncio
async def test_canary_is_confirmed_only_after_its_callbacks_succeed(kv: Client, declare: Declare) -> None:
    store = ConfigStore(kv, "c")
    svc, settings = declare("shop", Settings(), labels={"zone": "a"})
    settings.on_change("size")(resize)
    async with svc:
        await shows(kv, ("shop", await store.stage({"size": 13}, labels={"zone": "a"}), "failed"))
        assert await store.reached() == []
        await shows(kv, ("shop", await store.stage({"size": 5}, labels={"zone": "a"}), "canary"))
        await eventually(store.reached)


@pytest.mark.asyncio
async def test_initial_callback_runs_at_each_start_after_the_resources(kv: Client, declare: Declare) -> None:
    await kv.put("c", {"size": 50})
    svc, settings = declare("shop", Settings())
    events: list[object] = []

    @svc.resource
    @asynccontextmanager
    async def pool() -> AsyncIterator[None]:
        events.append("pool")
        yield

    settings.on_change("size", initial=True)(lambda old, new: events.append((old, new)))
    settings.on_change("size")(lambda old, new: events.append("changed"))
    async with svc:
        assert events == ["pool", (None, 50)]
        await settings.update(size=5)
        await eventually(lambda: events[2:] == [(50, 5), "changed"])
    events.clear()
    async with svc:
        assert events == ["pool", (None, 5)]


@pytest.mark.asyncio
async def test_service_starts_with_a_problem_if_its_initial_callback_fails(kv: Client, declare: Declare) -> None:
    svc, settings = declare("shop", Settings(size=13))
    settings.on_change("size", initial=True)(resize)
    async with svc:
        assert kinds(svc) == ["config_not_applied"]
        await shows(kv, ("shop", 0, "failed"))


@pytest.mark.asyncio
async def test_initial_callback_of_an_open_configuration_runs_in_the_background(kv: Client) -> None:
    calls = []
    async with HotConfig(kv, "c", model=Settings, default=Settings()) as config:
        config.on_change(lambda old, new: calls.append("changed"))
        config.on_change(lambda old, new: calls.append((old, new)), initial=True)
        await eventually(lambda: calls)
    assert calls == [(None, Settings())]


@pytest.mark.parametrize("is_service", [False, True])
def test_blocking_initial_callback_has_run_when_the_start_returns(
    endpoint: str, namespace: str, is_service: bool
) -> None:
    svc = sync.Service("shop", endpoints=endpoint, namespace=namespace)
    options = {"model": Settings, "default": Settings()}
    config = svc.config("c", **options) if is_service else sync.HotConfig(svc.client, "c", **options)
    calls = []

    @config.on_change("size", initial=True)
    def apply(old: int | None, new: int) -> None:
        calls.append((old, new, config.current.size, svc.client.get("c")))

    with svc if is_service else config:
        assert calls == [(None, 4, 4, None)]
    svc.client.close()
