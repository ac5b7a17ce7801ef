"""The harness lists stand-ins for other services, and leaves the cache files of a deployed service alone."""

from __future__ import annotations

import asyncio
import sys
from contextlib import ExitStack

import pytest
from pydantic import BaseModel

from recipes import Discovery, Service, sync
from recipes.service.internals import views_of
from recipes.testing import ServiceHarness
from recipes.testing.plugin import kv_env, kv_service

pytestmark = pytest.mark.slow

__all__ = ["kv_env", "kv_service"]


class Settings(BaseModel):
    cents: int = 1


@pytest.fixture
def _lagging_views(monkeypatch):
    """Let a view learn of a change only after the write's response, which is rare on loopback."""
    changed = Discovery._changed
    monkeypatch.setattr(
        Discovery, "_changed", lambda *args: asyncio.get_running_loop().call_later(0.05, changed, *args)
    )


@pytest.mark.usefixtures("_lagging_views")
def test_every_matching_view_has_the_stand_in_when_add_instance_returns(kv_service):
    svc = sync.Service("shop")
    every = svc.discover("payments")
    european = svc.discover("payments", tags=["eu"])
    mail = svc.discover("mail")
    harness = kv_service(svc)
    with svc:
        svc.discover("payments", tags=["closed"]).close()
        harness.add_instance("payments", "127.0.0.1:1")
        harness.add_instance("payments", "127.0.0.1:1", tags=["eu", "closed"], version="2.0")
        assert [(one.address, one.version) for one in every.instances] == [("127.0.0.1:1", ""), ("127.0.0.1:1", "2.0")]
        assert european.pick().version == "2.0"
        assert mail.instances == ()


@pytest.mark.asyncio
@pytest.mark.usefixtures("_lagging_views")
async def test_add_instance_waits_for_the_view_of_an_http_client(kv_service):
    svc = Service("shop")
    svc.httpx(services=["payments"])
    harness = kv_service(svc)
    async with svc:
        [view] = views_of(svc, "payments")
        await harness.aadd_instance("payments", "127.0.0.1:1")
        assert view.pick().address == "127.0.0.1:1"


@pytest.mark.asyncio
async def test_cache_files_are_ignored_during_a_test_and_used_again_after_it(kv_env, tmp_path, monkeypatch):
    def declare(name):
        svc.discover(name, cache=tmp_path / f"{name}-view.json")
        svc.config(f"config/{name}", Settings, default=Settings(), cache=tmp_path / f"{name}-settings.json")

    def files():
        return {path.name: path.read_text() for path in tmp_path.glob("*.json")}

    async def run(cents):
        async with svc:
            late = svc.discover("late", cache=tmp_path / "late-view.json")
            for name in ("early", "included", "late"):
                await svc.client.put(f"services/{name}/{cents}", '{"address": "127.0.0.1:1"}')
                await svc.client.put(f"config/{name}", f'{{"cents": {cents}}}')
            await late.wait_for(lambda view: len(view.instances) == cents, timeout=60)

    (tmp_path / "shop_included.py").write_text(f"import {__name__} as test\ntest.declare('included')\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys.modules[__name__], "declare", declare, raising=False)
    svc = Service("shop", include=["shop_included"])
    declare("early")
    svc.httpx(services=["early", "included"])
    names = ["early-view", "early-settings", "included-view", "included-settings", "late-view"]
    for name in names:
        (tmp_path / f"{name}.json").write_text("deployed")
    deployed = files()

    try:
        with ExitStack() as cleanup:
            ServiceHarness(svc, kv_env.endpoint, False, cleanup)
            await run(cents=1)
        assert files() == deployed
        await run(cents=2)
    finally:
        del sys.modules["shop_included"]
    assert "deployed" not in files().values()


@pytest.mark.asyncio
async def test_cache_file_is_not_read_during_a_test(kv_service, tmp_path, caplog):
    (tmp_path / "view.json").write_text("reading this file logs a warning")
    svc = Service("shop")
    svc.discover("payments", cache=tmp_path / "view.json")
    kv_service(svc)
    async with svc:
        assert "cache file" not in caplog.text
