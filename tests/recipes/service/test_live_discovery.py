"""A running service updates its record, discovers further services, and balances its calls as documented."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import Counter
from http import HTTPStatus
from types import SimpleNamespace

import pytest
import pytest_asyncio

import recipes
from recipes import Client, Ejection, Registry, RoundRobin, TwoChoices, ZoneFirst
from recipes.discovery import health_check
from recipes.integrations.grpc import AsyncChannel
from tests.recipes.discovery.both_apis import both_apis, entered, result
from tests.recipes.leases import revoke_unannounced
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture
def endpoint(node) -> str:
    return node.endpoint


@pytest.fixture
def create(endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    monkeypatch.setattr("recipes._core.mirror.prefix_mirror.CACHED_START_SECONDS", 60)
    return lambda api: api.Service("shop", endpoints=endpoint, namespace=namespace, ttl=60)


@pytest_asyncio.fixture
async def shop(kv: Client):
    """A view of the service under test."""
    async with Registry(kv).discover("shop") as view:
        yield view


@pytest_asyncio.fixture
async def web_server():
    """Starts servers that respond to ``/healthz`` with a status, and to any other path with 404."""
    servers = []

    async def start(status: int) -> str:
        async def respond(reader, writer) -> None:
            request = await reader.read(4096)
            code = status if b" /healthz " in request else 404
            writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % code)
            writer.close()

        servers.append(await asyncio.start_server(respond, "127.0.0.1", 0))
        return f"127.0.0.1:{servers[-1].sockets[0].getsockname()[1]}"

    yield start
    for server in servers:
        server.close()
        await server.wait_closed()


async def lists(view, *expected) -> None:
    await eventually(lambda: [(one.weight, one.tags, dict(one.metadata)) for one in view.available] == list(expected))


async def add(kv: Client, name: str, **fields) -> None:
    await kv.put(f"services/web/{name}", {"address": f"{name}:1", **fields})


@both_apis
async def test_update_applies_before_the_start_while_running_and_after_a_reregistration(api, create, kv, shop):
    svc = create(api)
    handle = svc.register(address="shop.invalid:80", check=None, drain=0, tags=["a"], metadata={"zone": "a"})
    handle.update(weight=2)
    async with entered(svc):
        await lists(shop, (2, ("a",), {"zone": "a"}))
        await handle.update(tags=["b"])
        await asyncio.to_thread(handle.update, metadata={"cache": "warm"})
        updated = (2, ("b",), {"cache": "warm"})
        await lists(shop, updated)

        record = await kv.get("services/shop/shop.invalid:80")
        await revoke_unannounced(kv, record.lease_id)
        await eventually(lambda: shop.revision > record.mod_revision + 1)
        await lists(shop, updated)
    await lists(shop)
    async with entered(svc):
        await lists(shop, updated)


@pytest.mark.parametrize(("fields", "error"), [({"weight": 0}, ValueError), ({"metadata": {"a": 1}}, TypeError)])
async def test_invalid_update_raises_and_changes_nothing(create, shop, fields, error):
    svc = create(recipes)
    handle = svc.register(address="shop.invalid:80", check=None, drain=0)
    with pytest.raises(error):
        handle.update(tags=["a"], **fields)
    async with svc:
        await lists(shop, (1, (), {}))


async def test_shared_record_has_the_last_update_and_no_worker_warns(create, kv, shop, caplog):
    workers = [create(recipes), create(recipes)]
    handles = [svc.register(address="shop.invalid:80", check=None, drain=0) for svc in workers]
    async with workers[0], workers[1]:
        await eventually(
            lambda: all(getattr(svc._runtime.announcer.registration, "registrations", 0) for svc in workers)
        )
        for handle, weight in zip(handles * 2, (2, 3, 2, 3), strict=True):
            handle.update(weight=weight)
            await lists(shop, (weight, (), {}))
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@both_apis
@pytest.mark.parametrize("status", [200, 503])
async def test_path_is_checked_on_the_registered_port(api, create, shop, web_server, monkeypatch, status):
    monkeypatch.setattr(health_check, "STARTING_SECONDS", 0)
    port = int((await web_server(status)).partition(":")[2])
    svc = create(api)
    svc.register(port=port, check="/healthz", check_interval=0.05, check_timeout=30, drain=0)
    async with entered(svc):
        await eventually(lambda: shop.available or svc.health().problems)
        assert bool(shop.available) == (status == 200)
        assert all("503" in problem.cause for problem in svc.health().problems)


async def test_path_is_requested_although_the_address_has_the_scheme_tcp(web_server):
    check = health_check.check_of("/healthz", f"tcp://{await web_server(503)}", 30)
    with pytest.raises(health_check.ProbeFailedError, match="503"):
        await check()


async def test_check_fails_after_its_own_timeout(create, monkeypatch):
    monkeypatch.setattr(health_check, "STARTING_SECONDS", 0)
    svc = create(recipes)

    async def hang() -> bool:
        return await asyncio.Event().wait()

    svc.register(address="shop.invalid:80", check=hang, check_interval=600, check_timeout=0.01, drain=0)
    async with svc:
        await eventually(lambda: svc.health().problems)
        assert "timed out after 0.01 s" in svc.health().problems[0].cause


@both_apis
@pytest.mark.parametrize(
    "response", [SimpleNamespace(status_code=503), SimpleNamespace(status=503), ("down", 503), HTTPStatus(503)]
)
async def test_check_that_returns_an_error_response_fails(api, create, shop, monkeypatch, response):
    monkeypatch.setattr(health_check, "STARTING_SECONDS", 0)
    svc = create(api)
    svc.register(address="shop.invalid:80", check=lambda: response, drain=0)
    async with entered(svc):
        await eventually(lambda: svc.health().problems)
        assert "a response with the status 503" in svc.health().problems[0].cause
        assert not shop.instances


@pytest.mark.parametrize(
    ("value", "warnings"), [(True, 0), (1, 0), (SimpleNamespace(status_code=200), 0), ({"ok": False}, 1), (503, 1)]
)
async def test_check_whose_result_is_always_true_passes_with_a_warning(create, shop, caplog, value, warnings):
    svc = create(recipes)
    calls = []
    svc.register(
        address="a.invalid:80", check=lambda: calls.append(1) or value, check_interval=0.01, check_timeout=30, drain=0
    )
    async with svc:
        await eventually(lambda: shop.available and len(calls) > 2)
    assert caplog.text.count("passes whatever it contains") == warnings


@both_apis
async def test_view_that_a_thread_creates_after_the_start_is_filled_shared_and_restarted(api, create, kv):
    await add(kv, "a")
    svc = create(api)
    async with entered(svc):
        view = await asyncio.to_thread(svc.discover, "web")
        assert view.pick().id == "a"
        again, tagged = await asyncio.to_thread(lambda: (svc.discover("web"), svc.discover("web", tags=["x"])))
        assert (again == view, tagged.instances) == (True, ())
    await add(kv, "b")
    async with entered(svc):
        assert len(view.instances) == 2
        await result(view.close())
        await add(kv, "c")
        assert len((await asyncio.to_thread(svc.discover, "web")).instances) == 3


async def test_view_that_async_code_creates_after_the_start_can_be_awaited_or_called(create, kv, web_server):
    await add(kv, "a", address=await web_server(200))
    svc = create(recipes)
    async with svc:
        view = svc.discover("web")
        with pytest.raises(recipes.NoInstanceError, match="wait_for"):
            view.pick()
        assert (await view.wait_for()).pick().id == "a"
        client = svc.httpx(services=[svc.discover("web", strategy=RoundRobin())])
        assert (await client.get("http://web/healthz")).status_code == 200
        # The service must stop cleanly even if this view has not finished opening.
        svc.discover("unused")


@both_apis
async def test_late_calls_share_a_view_if_their_strategies_have_equal_arguments(api, create):
    svc = create(api)

    def discover_all() -> list:
        strategies = [None, RoundRobin(), TwoChoices(), ZoneFirst("a"), ZoneFirst("b"), ZoneFirst("a", RoundRobin())]
        return [svc.discover("web", strategy=strategy) for strategy in strategies]

    async with entered(svc):
        views = discover_all()
        assert discover_all() == views
        assert [views.count(view) for view in views] == [1] * len(views)
        assert svc.discover("web", tags=["a", "b"]) == svc.discover("web", tags=["b", "a"])


async def test_late_view_can_be_awaited_on_another_event_loop(create, kv):
    svc = create(recipes)
    is_waiting = threading.Event()

    def has_instance(view) -> bool:
        is_waiting.set()
        return bool(view.available)

    async def pick() -> str:
        async with asyncio.timeout(SECONDS_MAX):
            return (await svc.discover("web").wait_for(has_instance)).pick().id

    async with svc:
        picking = asyncio.create_task(asyncio.to_thread(asyncio.run, pick()))
        await eventually(is_waiting.is_set)
        await add(kv, "a")
        assert await picking == "a"


async def test_view_that_a_resource_creates_during_the_start_is_opened(create, kv):
    await add(kv, "a")
    svc = create(recipes)
    picked = []

    @svc.resource
    async def router():
        picked.append((await svc.discover("web").wait_for()).pick().id)
        yield

    async with svc:
        assert picked == ["a"]


@both_apis
@pytest.mark.parametrize(("ejection", "failures"), [(None, 5), (Ejection(share_max=0), 10)])
async def test_declared_view_ejects_for_an_http_client(api, create, kv, web_server, ejection, failures):
    for name, status in (("a", 200), ("b", 200), ("c", 503)):
        await add(kv, name, address=await web_server(status))
    svc = create(api)
    view = svc.discover("web", ejection=ejection)
    client = svc.httpx(services=[view])

    async def call() -> int:
        url = "http://web/healthz"
        return (await (client.get(url) if api is recipes else asyncio.to_thread(client.get, url))).status_code

    async with entered(svc):
        assert [await call() for _ in range(30)].count(503) == failures
        assert [one.id for one in view.ejected] == (["c"] if ejection is None else [])


async def test_view_ejects_for_a_grpc_channel(kv):
    for name in "ab":
        await add(kv, name)
    async with Registry(kv).discover("web") as view, AsyncChannel(kv, view):
        for _ in range(5):
            view.report(view.available[0], failed=True)
        assert view.ejected == view.available[:1]


@pytest.mark.parametrize(
    ("strategy", "shares"), [(None, (10, 10, 80)), (ZoneFirst("a"), (10, 10, 80)), (RoundRobin(), (33, 33, 33))]
)
async def test_default_strategy_interleaves_in_proportion_to_the_weights(kv, strategy, shares):
    for name, weight in (("a", 1), ("b", 1), ("c", 8)):
        await add(kv, name, weight=weight, metadata={"zone": "a"})
    async with Registry(kv).discover("web", strategy=strategy) as view:
        for _ in range(20):
            picks = Counter(view.pick().id for _ in range(100))
            assert [picks[name] for name in "abc"] == pytest.approx(shares, abs=3)


async def test_zone_first_leaves_a_zone_whose_failures_exceed_the_limit_on_ejections(kv):
    for name, zone in (("a1", "a"), ("a2", "a"), ("b1", "b")):
        await add(kv, name, metadata={"zone": zone})
    async with Registry(kv).discover("web", strategy=ZoneFirst("a"), ejection=Ejection(failures=1)) as view:
        first, second, _ = view.available
        view.report(first, failed=True)
        assert {view.pick().id for _ in range(10)} == {"a2"}
        view.report(second, failed=True)
        assert [view.pick().id for _ in range(10)].count("b1") == 10
        assert len(view.ejected) == 1
