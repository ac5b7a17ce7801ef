"""Reading worker records: from the store, from a catalog, and after an undelete."""

import asyncio
import io
import json
import os

import pytest

from recipes import Client, Service
from recipes.ctl.cli import main
from recipes.ctl.inventory.live.live_catalog import LiveCatalog
from recipes.ctl.inventory.reading.key_classifier import RecipeKind
from recipes.ctl.inventory.workers import HandlerInfo, read_workers, workers_in
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")

    def make(name: str) -> Service:
        svc = Service(name, endpoints=endpoint, namespace=namespace, ttl=600)
        svc.cron("0 3 29 2 *", name=f"{name}.report", zone="Europe/Berlin")(lambda: None)
        return svc

    return make


async def test_worker_list_from_the_watch_based_cache_matches_a_direct_read_of_the_store(
    make, kv: Client, endpoint, namespace
):
    async with Client(endpoint, timeout=30) as root, make("shop"), make("shop-2"):
        await eventually(lambda: read_workers(kv, "shop"))
        live = LiveCatalog(root, prefix=namespace.encode())
        following = asyncio.create_task(live.run())
        try:
            await eventually(lambda: len(workers_in(live.catalog, namespace)) == 2)
        finally:
            following.cancel()
            await asyncio.wait({following})
        assert workers_in(live.catalog, namespace) == await read_workers(kv)
        assert live.catalog.all(RecipeKind.SERVICE) == [], "a worker is not a registered instance"
        (worker,) = await read_workers(kv, "shop")
    assert (worker.service, worker.pid, worker.state, worker.pools) == ("shop", os.getpid(), "running", ("default",))
    assert worker.handlers == (HandlerInfo("cron", "shop.report", "default", 1, None, "0 3 29 2 *", "Europe/Berlin"),)


async def test_worker_listing_skips_malformed_records(kv: Client):
    record = {"host": "a", "pid": 1, "version": "9", "started": 0, "pools": [], "state": "paused", "new": 1}
    values = ["{", "[]", "null", json.dumps(record | {"pid": "1"}), json.dumps(record | {"started": 2**62})]
    for number, value in enumerate(values):
        await kv.put(f"services.processes/shop/00/{number}", value)
    await kv.put("services.processes/readme", json.dumps(record))
    await kv.put("services.processes/shop/00/valid", json.dumps(record))
    await kv.put("services.handlers/shop/00.json", "[7]")
    assert [(one.id, one.state, one.handlers) for one in await read_workers(kv)] == [("valid", "paused", ())]


async def test_undelete_restores_the_records_of_live_workers_only(make, kv: Client, endpoint, namespace):
    async def has_one_lease() -> bool:
        return len(await kv.leases()) == 1

    async with make("shop"):
        async with make("mail"):
            await eventually(lambda: read_workers(kv, "shop"))
            await eventually(lambda: read_workers(kv, "mail"))
            before = await read_workers(kv, "shop")
            await kv.delete("services.", prefix=True)
        # A stopped service may still be revoking its lease in the background.
        await eventually(has_one_lease)
        screen = io.BytesIO()
        command = ["undelete", f"{namespace}services.", "--yes", "--endpoints", endpoint, "--command-timeout=60s"]
        assert await asyncio.to_thread(main, command, io.BytesIO(), screen, screen, {}) == 0, screen.getvalue()
        assert await read_workers(kv) == before
