"""Settings that an emptied or restored store has lost are kept or reported, also after a restart of the process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from pydantic import BaseModel

from recipes import Client, ConfigStore, HotConfig
from recipes._core.mirror import prefix_mirror
from recipes.config.keys import last_good_key
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.config.network import problems_of
from tests.support.etcd import GenuineEtcd
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

REJECTED = [("config_rejected", "configuration c")]
REVERTED = [("config_reverted", "configuration c")]


class Prices(BaseModel):
    cents: int = 1
    size: int = 1


@dataclass
class Stores:
    """Two stores, and a process's client that reaches the old one until :meth:`replace` is called."""

    old: Client
    new: Client
    client: Client
    proxy: FaultProxy
    new_endpoint: str

    def replace(self) -> None:
        self.proxy.redirect(self.new_endpoint)

    def process(self, **options: Any) -> HotConfig[Prices]:
        return HotConfig(self.client, "c", model=Prices, default=Prices(), **options)


@pytest_asyncio.fixture(params=["etcd", "kvserver"])
async def stores(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Stores]:
    monkeypatch.setattr(prefix_mirror, "RELIST_SECONDS_MAX", 0.01)
    monkeypatch.setattr(prefix_mirror, "RECHECK_SECONDS_MAX", 0.01)
    monkeypatch.setattr(prefix_mirror, "CACHED_START_SECONDS", SECONDS_MAX)
    kind = GenuineEtcd if request.param == "etcd" else EmbeddedNode
    with kind() as old, kind() as new:
        async with (
            FaultProxy(old.endpoint) as proxy,
            Client(old.endpoint, timeout=SECONDS_MAX) as old_client,
            Client(new.endpoint, timeout=SECONDS_MAX) as new_client,
            Client(proxy.endpoint, timeout=SECONDS_MAX) as client,
        ):
            yield Stores(old_client, new_client, client, proxy, new.endpoint)


@pytest.mark.parametrize("has_model", [False, True])
@pytest.mark.parametrize("tree", [False, True])
async def test_vanished_settings_outlast_a_restart_and_an_edit(stores: Stores, tree: bool, has_model: bool) -> None:
    await ConfigStore(stores.old, "c", tree=tree).publish({"cents": 30})
    async with stores.process(tree=tree) as running:
        stores.replace()
        await eventually(lambda: stores.new.get(last_good_key("c")))
        assert (running.current.cents, problems_of(stores.client)) == (30, REJECTED)
    async with stores.process(tree=tree) as restarted:
        assert (restarted.current.cents, problems_of(stores.client)) == (30, REJECTED)
        await (restarted if has_model else ConfigStore(stores.new, "c", tree=tree)).update({"size": 2})
        await eventually(lambda: not problems_of(stores.client))
        assert restarted.current == Prices(cents=30, size=2)


@pytest.mark.parametrize("revisions", ["lower", "passed", "compacted"])
async def test_cache_keeps_the_settings_of_a_store_that_was_emptied_while_the_process_was_down(
    stores: Stores, tmp_path: Path, revisions: str
) -> None:
    await stores.old.put("fill", "")
    await stores.old.put("c", {"cents": 30})
    async with stores.process(cache=tmp_path / "cache"):
        pass
    for _ in range(0 if revisions == "lower" else 10):
        revision = (await stores.new.put("fill", "")).revision
    if revisions == "compacted":
        await stores.new.compact(revision)
    for _ in range(2):
        async with HotConfig(stores.new, "c", model=Prices, default=Prices(), cache=tmp_path / "cache") as restarted:
            assert (restarted.current.cents, problems_of(stores.new)) == (30, REJECTED)
        await stores.new.delete(last_good_key("c"))


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("tree", [False, True])
async def test_deletion_while_the_process_was_down_is_no_loss(
    stores: Stores, tmp_path: Path, is_compacted: bool, tree: bool
) -> None:
    await stores.old.put("c/size", "2")
    await (stores.old.put("c/cents", "30") if tree else stores.old.put("c", {"cents": 30}))
    async with stores.process(cache=tmp_path / "cache", tree=tree):
        pass
    await stores.old.delete("c/cents" if tree else "c")
    if is_compacted:
        await stores.old.compact((await stores.old.put("fill", "")).revision)
    async with stores.process(cache=tmp_path / "cache", tree=tree) as restarted:
        assert (restarted.current.cents, problems_of(stores.client)) == (1, [])


async def test_deletion_after_a_direct_put_has_replaced_vanished_settings_is_no_loss(stores: Stores) -> None:
    async def is_loss_forgotten() -> bool:
        return not (await stores.new.get(last_good_key("c"))).json()["lost"]

    await stores.old.put("c", {"cents": 30})
    async with stores.process() as running:
        stores.replace()
        await eventually(lambda: stores.new.get(last_good_key("c")))
        await stores.new.put("c", {"cents": 40})
        await eventually(is_loss_forgotten)
        await stores.new.delete("c")
        await running.wait_for(lambda now: now.cents == 1, timeout=SECONDS_MAX)
    async with stores.process() as restarted:
        assert (restarted.current.cents, problems_of(stores.client)) == (1, [])


@pytest.mark.parametrize("memory", ["store", "cache"])
async def test_reverted_settings_are_a_problem_across_restarts_until_they_are_accepted(
    stores: Stores, tmp_path: Path, caplog: pytest.LogCaptureFixture, memory: str
) -> None:
    for client in (stores.old, stores.new):
        restored = await ConfigStore(client, "c").publish({"cents": 25, "size": 2})
    await ConfigStore(stores.old, "c").publish({"cents": 99, "size": 2})
    cache = tmp_path / "cache" if memory == "cache" else None
    async with stores.process(cache=cache) as running:
        stores.replace()
        await eventually(lambda: stores.new.get(last_good_key("c")))
        assert (running.current.cents, problems_of(stores.client)) == (25, REVERTED)
    assert f"is lost, and cents went back to version {restored}; " in caplog.text
    assert f"kvctl config rollback c {restored}" in caplog.text
    if memory == "cache":
        await stores.new.delete(last_good_key("c"))
    async with stores.process(cache=cache) as restarted:
        assert problems_of(stores.client) == REVERTED
        await restarted.store.rollback(restored)
        await eventually(lambda: not problems_of(stores.client))
    async with stores.process(cache=cache):
        assert problems_of(stores.client) == []


async def test_restore_that_loses_no_change_is_no_problem(stores: Stores, tmp_path: Path) -> None:
    await stores.old.put("fill", "")
    for client in (stores.old, stores.new):
        await client.put("c", {"cents": 25})
    async with stores.process(cache=tmp_path / "cache"):
        pass
    async with HotConfig(stores.new, "c", model=Prices, cache=tmp_path / "cache"):
        assert problems_of(stores.new) == []
