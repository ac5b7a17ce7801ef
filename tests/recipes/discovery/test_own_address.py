"""Registering the address that a server binds."""

from __future__ import annotations

from typing import Any

import pytest

from tests.recipes.discovery.both_apis import both_apis, entered
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, both_apis]


@pytest.mark.parametrize(
    ("given", "listed"),
    [({"address": "0.0.0.0", "port": 80}, "127.0.0.1:80"), ({"address": "https://0.0.0.0:80"}, "https://127.0.0.1:80")],
)
async def test_service_replaces_a_wildcard_address(
    api: Any, endpoint: str, namespace: str, given: dict[str, object], listed: str
) -> None:
    svc = api.Service("web", endpoints=endpoint, namespace=namespace)
    svc.register(**given, check=None, drain=0, tags="blue")
    view = svc.discover("web", tags="blue")
    async with entered(svc):
        await eventually(lambda: view.available)
        assert (view.pick().id, view.pick().address, view.pick().tags) == ("127.0.0.1:80", listed, ("blue",))


@pytest.mark.parametrize(("address", "warns"), [("0.0.0.0:80", True), ("[::]:80", True), ("[::1]:80", False)])
async def test_registry_warns_about_a_wildcard_address(
    api: Any, endpoint: str, namespace: str, address: str, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with (
        entered(api.Client(endpoint, namespace=namespace)) as kv,
        entered(api.Registry(kv).register("web", address)),
    ):
        assert (f"wildcard address {address}" in caplog.text) == warns
