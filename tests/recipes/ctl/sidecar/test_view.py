"""What files and DNS answers are made of while the store is in trouble."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from recipes import Client, Put, Session
from recipes.client.transport.store_identity import StoreChange, StoreIdentity
from recipes.ctl.sidecar import view as module
from recipes.ctl.sidecar.view import Changes, Selection, StableView
from recipes.testing import EmbeddedNode, FaultProxy
from tests.recipes.ctl.sidecar import outage
from tests.recipes.ctl.sidecar.daemons import SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SERVICES = Selection("services/", True)


@pytest.mark.asyncio
async def test_service_discovery_cache_keeps_expired_instances_for_a_grace_period_after_an_outage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "SETTLE_SECONDS", 3600)
    monkeypatch.setattr(module, "GRACE_SECONDS", 3600)
    told: asyncio.Queue[Changes] = asyncio.Queue()
    async with (
        EmbeddedNode() as node,
        FaultProxy(node.endpoint) as proxy,
        Client(proxy.endpoint, timeout=SECONDS) as client,
        Client(node.endpoint, timeout=SECONDS) as kv,
        Session(kv, ttl=600) as session,
    ):
        view = StableView(client, lambda changes, _: told.put_nowait(changes))
        await view.read(SERVICES)
        leased = [Put(f"services/web/{name}", "1", lease=session.lease_id) for name in ("alive", "dead")]
        await kv.txn(then=[*leased, Put("services/db/1", "1")])
        await told.get()
        proxy.cut()
        await kv.delete("services/", prefix=True)
        proxy.restore()
        assert await told.get() == {"services/db/1": None}
        await kv.txn(then=[leased[0], Put("services/db/2", "2")])
        assert await told.get() == {"services/db/2": b"2"}
        view._settled()
        await kv.delete("services/web/alive")
        assert await told.get() == {"services/web/alive": None}
        view._mirrors[SERVICES]._end_grace()
        assert await told.get() == {"services/web/dead": None}
        await view.close()


@pytest.mark.asyncio
@pytest.mark.parametrize("is_listed_early", [False, True])
async def test_service_discovery_cache_keeps_old_entries_after_a_cluster_wipe_but_not_after_a_restore(
    is_listed_early: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SETTLE_SECONDS", 0)
    told: asyncio.Queue[Changes] = asyncio.Queue()
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(EmbeddedNode()) for _ in range(3)]
        old, wiped, backup = [await stack.enter_async_context(Client(one.endpoint, timeout=SECONDS)) for one in nodes]
        proxy = await stack.enter_async_context(FaultProxy(nodes[0].endpoint))
        client = await stack.enter_async_context(Client(proxy.endpoint, timeout=SECONDS))
        view = StableView(client, lambda changes, _: told.put_nowait(changes))
        stack.push_async_callback(view.close)
        await view.read(SERVICES)
        for kv in (old, backup):
            await kv.put("services/db/1", "old")
        await told.get()
        await old.txn(then=[Put(f"services/{name}/1", "old") for name in ("web", "mail", "late")])
        await told.get()

        await wiped.put("services/web/2", "new")
        is_listed = asyncio.Event()
        check = StoreIdentity.check

        async def after_listing(identity: StoreIdentity, keys: list[bytes]) -> StoreChange:
            await is_listed.wait()
            return await check(identity, keys)

        monkeypatch.setattr(StoreIdentity, "check", after_listing)
        proxy.redirect(nodes[1].endpoint)
        mirror = view._mirrors[SERVICES]
        # After this early resync, two consecutive listings share a record, as they would after a restore from a backup.
        if is_listed_early:
            await mirror.resync()
        is_listed.set()
        await eventually(lambda: mirror.relists)
        assert await told.get() == {"services/web/1": None, "services/web/2": b"new"}
        await wiped.put("services/mail/2", "new")
        assert await told.get() == {"services/mail/1": None, "services/mail/2": b"new"}
        await wiped.delete("services/mail/2")
        assert await told.get() == {"services/mail/2": None}

        proxy.redirect(nodes[2].endpoint)
        assert await told.get() == {"services/web/2": None, "services/late/1": None}
        assert await view.read(SERVICES) == {"services/db/1": b"old"}


@pytest.mark.asyncio
async def test_service_discovery_cache_keeps_its_data_and_retries_when_its_watch_is_rejected(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(module, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(module, "SETTLE_SECONDS", 0)
    told: asyncio.Queue[Changes] = asyncio.Queue()
    async with (
        EmbeddedNode() as node,
        FaultProxy(node.endpoint) as proxy,
        Client(proxy.endpoint, timeout=SECONDS) as kv,
        Client(node.endpoint, user="root", password="secret", timeout=SECONDS) as root,
    ):
        await kv.put("services/db/1", "old")
        view = StableView(kv, lambda changes, _: told.put_nowait(changes))
        await view.read(SERVICES)
        await kv.auth.add_user("root", "secret")
        await kv.auth.grant_role("root", "root")
        await kv.auth.enable()
        proxy.drop()
        await eventually(lambda: "can no longer watch" in caplog.text)
        await root.put("services/db/1", "new")
        assert await view.read(SERVICES) == {"services/db/1": b"old"}
        await root.auth.disable()
        assert await told.get() == {"services/db/1": b"new"}
        assert caplog.text.count("can no longer watch") == 1
        await view.close()


@pytest.mark.processes
def test_rendered_config_files_and_dns_answers_survive_a_cluster_outage_wipe_and_restore(tmp_path: Path) -> None:
    outage.run(tmp_path, away_seconds=0)
