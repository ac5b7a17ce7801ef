"""The problem ``no_instance``, for each way of calling a service."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from unittest.mock import Mock

import aiohttp
import httpx
import pytest
import pytest_asyncio
import requests
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from recipes import NoInstanceError, Service, sync
from recipes._core import problems
from recipes.discovery import discovery
from recipes.discovery.discovery import LASTING_SECONDS, QUIET_SECONDS
from recipes.discovery.routing import resolver
from recipes.errors import ClientError
from recipes.integrations.aiohttp import Middleware
from recipes.integrations.grpc import AsyncChannel, Channel
from recipes.integrations.httpx import AsyncTransport
from recipes.integrations.requests import Adapter
from recipes.integrations.tornado import ServiceHTTPClient
from tests.recipes.discovery.both_apis import both_apis, entered
from tests.support.clock import Clock
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

URL = "http://payments/"
METHOD = "/t.Stock/Get"


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    clock.control(monkeypatch, discovery, problems)
    monkeypatch.setattr("recipes.service.runtime.now", problems.now)
    return clock


@pytest_asyncio.fixture
async def svc(node, namespace):
    async with entered(sync.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=600)) as svc:
        yield svc


def subjects(svc):
    return [problem.subject for problem in svc.health().problems if problem.kind == "no_instance"]


def pick_after(clock, view, *delays, **options):
    for seconds in delays:
        clock.advance(seconds)
        with suppress(NoInstanceError):
            view.pick(**options)


@both_apis
async def test_problem_lasts_from_repeated_failed_picks_until_an_instance_is_up(api, node, namespace, cluster, clock):
    svc = api.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=600)
    view = svc.discover("payments")
    svc.discover("never-called")
    async with entered(svc):
        pick_after(clock, view, 0, LASTING_SECONDS - 1)
        assert not svc.health().problems
        pick_after(clock, view, 2)
        assert subjects(svc) == ["calls to service 'payments'"]
        assert svc.health().ok
        cluster.put("services/payments/1", {"address": "127.0.0.1:1"})
        await eventually(lambda: not svc.health().problems)


async def test_brief_gaps_of_several_deploys_do_not_add_up(svc, cluster, clock, caplog):
    view = svc.discover("payments")
    for _ in range(2):
        pick_after(clock, view, 0, LASTING_SECONDS - 1)
        cluster.put("services/payments/1", {"address": "127.0.0.1:1"})
        await asyncio.to_thread(view.wait_for)
        cluster.put("services/payments/1", {"address": "127.0.0.1:1", "status": "down"})
        await eventually(lambda: not view.available)
    assert "no available instance" not in caplog.text


async def test_problem_ends_when_the_calls_end_or_the_view_closes(svc, clock):
    with sync.Registry(svc.client).discover("payments") as view:
        pick_after(clock, view, 0, LASTING_SECONDS + 1, QUIET_SECONDS - 1)
        assert subjects(svc)
        pick_after(clock, view, QUIET_SECONDS + 1)
        assert not subjects(svc)
        pick_after(clock, view, LASTING_SECONDS + 1)
        assert subjects(svc)
    assert not subjects(svc)


async def test_pick_that_leaves_out_the_available_instances_is_no_problem(svc, cluster, clock):
    cluster.put("services/payments/1", {"address": "127.0.0.1:1"})
    view = svc.discover("payments")
    await asyncio.to_thread(view.wait_for)
    pick_after(clock, view, 0, LASTING_SECONDS + 1, tags=["canary"])
    pick_after(clock, view, 0, LASTING_SECONDS + 1, exclude=view.available)
    assert not subjects(svc)


async def expect_problem(svc, clock, call):
    for expected in ([], ["calls to service 'payments'"]):
        with pytest.raises(Exception, match=r"'payments' has no (available )?instance"):
            await call()
        assert subjects(svc) == expected
        clock.advance(LASTING_SECONDS + 1)


@both_apis
async def test_borrow(api, node, namespace, clock):
    svc = api.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=600)
    view = svc.discover("payments")
    async with entered(svc):
        await expect_problem(svc, clock, lambda: entered(view.borrow()).__aenter__())


@asynccontextmanager
async def closing(integration):
    try:
        yield integration
    finally:
        await integration.close()


listed_or_not = pytest.mark.parametrize("services", [["payments"], []], ids=["listed", "unknown to DNS too"])


@listed_or_not
async def test_blocking_httpx(svc, clock, services):
    http = svc.httpx(services=services)
    await expect_problem(svc, clock, lambda: asyncio.to_thread(http.get, URL))


@listed_or_not
async def test_async_httpx(node, namespace, clock, services):
    async with Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=600) as svc:
        http = svc.httpx(services=services)
        await expect_problem(svc, clock, lambda: http.get(URL))


@listed_or_not
async def test_requests(svc, clock, services):
    with requests.Session() as session:
        session.mount("http://", Adapter(svc.client, services=services))
        await expect_problem(svc, clock, lambda: asyncio.to_thread(session.get, URL))


@listed_or_not
async def test_aiohttp(svc, clock, services):
    connector = aiohttp.TCPConnector(resolver=aiohttp.ThreadedResolver())
    async with (
        closing(Middleware(svc.client, services=services)) as middleware,
        aiohttp.ClientSession(connector=connector, middlewares=[middleware]) as session,
    ):
        await expect_problem(svc, clock, lambda: session.get(URL))


@listed_or_not
async def test_tornado(svc, clock, services):
    async with closing(ServiceHTTPClient(svc.client, services=services)) as http:
        await expect_problem(svc, clock, lambda: http.fetch(URL))


async def open_getter(library, svc, stack):
    """Return an async function that gets a URL with a library."""
    if library == "httpx":
        return partial(asyncio.to_thread, stack.enter_context(svc.httpx()).get)
    if library == "async httpx":
        return (await stack.enter_async_context(httpx.AsyncClient(transport=AsyncTransport(svc.client)))).get
    if library == "requests":
        session = stack.enter_context(requests.Session())
        session.mount("http://", Adapter(svc.client))
        return partial(asyncio.to_thread, session.get)
    if library == "tornado":
        return (await stack.enter_async_context(closing(ServiceHTTPClient(svc.client)))).fetch
    middleware = await stack.enter_async_context(closing(Middleware(svc.client)))
    connector = aiohttp.TCPConnector(resolver=aiohttp.ThreadedResolver())
    return (await stack.enter_async_context(aiohttp.ClientSession(connector=connector, middlewares=[middleware]))).get


@pytest.mark.parametrize("library", ["httpx", "async httpx", "requests", "aiohttp", "tornado"])
async def test_problem_ends_when_a_call_succeeds_through_dns(svc, clock, monkeypatch, library):
    """The name of a container leaves DNS while it restarts."""

    async def respond(_):
        return web.Response()

    lookup = socket.getaddrinfo
    async with RawTestServer(respond, host="127.0.0.1") as server, AsyncExitStack() as stack:
        get = partial(await open_getter(library, svc, stack), f"http://payments:{server.port}/")
        await expect_problem(svc, clock, get)
        monkeypatch.setattr(socket, "getaddrinfo", lambda _, *args, **options: lookup("127.0.0.1", *args, **options))
        await get()
        assert not subjects(svc)


async def test_blocking_grpc(svc, clock):
    with Channel(svc.client, "payments") as channel:
        await expect_problem(svc, clock, lambda: asyncio.to_thread(channel.unary_unary(METHOD), b""))


async def test_async_grpc(svc, clock):
    async with AsyncChannel(svc.client, "payments") as channel:
        await expect_problem(svc, clock, lambda: channel.unary_unary(METHOD)(b""))


async def test_calls_count_although_a_rejected_view_is_replaced_between_them(svc, clock, monkeypatch):
    monkeypatch.setattr(resolver, "REOPEN_SECONDS", -1)
    monkeypatch.setattr(
        "recipes._core.mirror.prefix_mirror.list_range", Mock(side_effect=ClientError(7, "permission denied"))
    )
    with requests.Session() as session:
        session.mount("http://", Adapter(svc.client, services=["payments"]))
        await expect_problem(svc, clock, lambda: asyncio.to_thread(session.get, URL))
