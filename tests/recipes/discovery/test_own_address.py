"""Registering the address that a server binds."""

from __future__ import annotations

from typing import Any

import pytest

from tests.recipes.discovery.both_apis import both_apis, entered, result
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


@pytest.mark.parametrize("wait", [True, False])
async def test_registry_never_stores_a_wildcard_address(api: Any, endpoint: str, namespace: str, wait: bool) -> None:
    seen: list[str] = []
    async with (
        entered(api.Client(endpoint, namespace=namespace)) as kv,
        entered(api.Registry(kv).discover("web")) as view,
    ):
        view.on_change(lambda change: seen.append(change.instance.address))
        async with entered(api.Registry(kv).register("web", "0.0.0.0:80", wait=wait)) as registration:
            await result(registration.registered())
            await result(registration.update(address="https://0.0.0.0:443/api"))
            await eventually(lambda: len(seen) == 2)
            assert seen == ["127.0.0.1:80", "https://127.0.0.1:443/api"]


@pytest.mark.parametrize("address", ["[::]:80", "http://[::0]:80/", ":::80", "tcp://*:80", "0:80", ":80", "http://:80"])
async def test_other_wildcard_addresses_are_rejected(api: Any, endpoint: str, namespace: str, address: str) -> None:
    async with entered(api.Client(endpoint, namespace=namespace)) as kv:
        with pytest.raises(ValueError, match="wildcard address"):
            api.Registry(kv).register("web", address)
    with pytest.raises(ValueError, match="wildcard address"):
        api.Service("web").register(address=address, check=None)


async def test_group_member_may_be_named_after_a_wildcard_address(api: Any, endpoint: str, namespace: str) -> None:
    async with entered(api.Client(endpoint, namespace=namespace)) as kv:
        group = api.Group(kv, "web")
        async with entered(group.join("[::]:80")), entered(group.view()) as view:
            assert [member.id for member in view.members] == ["[::]:80"]
