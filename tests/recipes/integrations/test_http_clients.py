"""Which views the clients of ``Service.httpx()`` use."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from recipes import sync
from recipes.testing import EmbeddedNode
from tests.recipes.discovery.both_apis import both_apis, entered, result
from tests.recipes.integrations.backends import Backend
from tests.support.processes import refusing_port
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, both_apis]


@pytest.fixture
def backends(cluster: sync.Client, backend: Callable[..., Backend]) -> dict[str, Backend]:
    by_tag = {"live": backend(), "sandbox": backend()}
    for tag, server in by_tag.items():
        cluster.put(f"services/payments/{tag}", {"address": server.address, "tags": [tag]})
    return by_tag


async def reached(client: Any, backends: dict[str, Backend]) -> list[str]:
    for server in backends.values():
        server.received.clear()
    for _ in range(4):
        await result(client.get("http://payments/", timeout=60))
    return [tag for tag, server in backends.items() if server.received]


async def test_each_client_keeps_its_own_views(
    api: Any, node: EmbeddedNode, namespace: str, backends: dict[str, Backend], caplog: pytest.LogCaptureFixture
) -> None:
    svc = api.Service("orders", endpoints=node.endpoint, namespace=namespace)
    by_name, unlisted = svc.httpx(services=["payments"]), svc.httpx()
    views = [svc.discover("payments", tags=[tag]) for tag in backends]
    live, sandbox = (svc.httpx(services=[view]) for view in views)
    async with entered(svc):
        await eventually(lambda: all(view.available for view in views))
        assert await reached(live, backends) == ["live"]
        assert await reached(sandbox, backends) == ["sandbox"]
        assert await reached(by_name, backends) == ["live", "sandbox"]
        assert "another client" not in caplog.text
        assert await reached(unlisted, backends) == ["live", "sandbox"]
        assert caplog.text.count("ignores the view of another client") == 1


@pytest.mark.slow
async def test_name_uses_the_declared_cache_but_not_the_tags(
    api: Any, node: EmbeddedNode, namespace: str, backends: dict[str, Backend], tmp_path: Path
) -> None:
    for endpoint in (node.endpoint, f"127.0.0.1:{refusing_port()}"):
        svc = api.Service("orders", endpoints=endpoint, namespace=namespace)
        client = svc.httpx(services=["payments"])
        svc.discover("payments", tags=["live"], cache=tmp_path / "payments.json")
        async with entered(svc):
            assert await reached(client, backends) == ["live", "sandbox"]
