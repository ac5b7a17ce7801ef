"""Pages that somebody looks at hear of every change, also of one that comes while they are being read."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, closing
from urllib.parse import urlsplit

import pytest

from recipes import Client
from recipes.ctl.console.live_updates import follow
from recipes.ctl.console.options import Options
from recipes.ctl.console.pages import keys
from recipes.ctl.console.request_context import Page, RequestContext
from recipes.ctl.console.server import Console
from recipes.ctl.console.sessions import SessionStore
from recipes.ctl.console.urls import Query
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from recipes.testing import EmbeddedNode
from tests.recipes.ctl.console.form_client import FormClient

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def test_change_during_page_rendering_triggers_a_live_update(kv: Client, endpoint: str, namespace: str) -> None:
    await kv.put("k", "apricot")
    readings = 0

    async def show(visit: RequestContext) -> Page:
        nonlocal readings
        readings += 1
        page = await keys.show(visit)
        if readings == 1:
            await kv.put("k", "quince")
        return Page(page.template, page.title, page.values, page.follows, every=3600)

    visitors = SessionStore(ClusterAccess((endpoint,), timeout=30), Options(port=0))
    try:
        visit = RequestContext("/keys", Query(f"key={namespace}k"), visitors.anonymous, visitors.anonymous.monitor)
        async with asyncio.timeout(60), aclosing(follow(show, visit, "")) as changes:
            first = await anext(changes)
            assert "apricot" in str(first)
            assert "quince" in str(await anext(changes))
    finally:
        await visitors.close()


async def test_live_updating_console_page_reports_a_cluster_outage_immediately(
    kv: Client, endpoint: str, namespace: str
) -> None:
    visitors = SessionStore(ClusterAccess((endpoint,), timeout=30), Options(port=0))
    try:
        monitor = visitors.anonymous.monitor
        visit = RequestContext("/keys", Query(f"key={namespace}k"), visitors.anonymous, monitor)
        async with asyncio.timeout(60), aclosing(follow(keys.show, visit, "")) as changes:
            assert "regions" in await anext(changes)
            monitor.outage.set()
            assert await anext(changes) == {"problem": "the cluster is unreachable"}
            # The outage was only simulated, so the next read succeeds and the page recovers.
            assert "regions" in await anext(changes)
    finally:
        await visitors.close()


async def test_console_overview_headline_reports_an_unreachable_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with (
        EmbeddedNode() as node,
        Console(ClusterAccess((node.endpoint,), timeout=600), Options(port=0)) as console,
    ):
        assert "unreachable" not in await FormClient(console.url).get("/")
        host, port = urlsplit(console.url).netloc.split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        with closing(writer):
            writer.write(f"GET /events?view=:/ HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode())
            async with asyncio.timeout(60):
                await reader.readuntil(b"Response time")
                monkeypatch.setattr("recipes.ctl.inventory.alerts.monitor.RESPONSE_SECONDS_MAX", 0.2)
                await asyncio.to_thread(node.stop)
                await reader.readuntil(b"<h1>The cluster is unreachable</h1>")
                assert b"Response time:" not in await reader.readline()
