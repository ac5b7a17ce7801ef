"""What only aiohttp has: a retry of its own, a deadline for the whole call, and a chain of middleware."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest

from recipes import Ejection, sync
from recipes.discovery.routing.retry_policy import ATTEMPTS_MAX
from recipes.integrations.aiohttp import Middleware
from tests.recipes.integrations.backends import Backend, calling
from tests.recipes.integrations.conftest import register
from tests.support.processes import refusing_port
from tests.support.waiting import eventually

Start = Callable[..., Backend]


def test_aiohttp_builtin_retry_adds_no_attempt_but_outer_middleware_can_retry(
    cluster: sync.Client, backend: Start
) -> None:
    crashing = backend("drop")
    register(cluster, *[crashing.address] * 8)

    async def in_another_task(request: Any, handler: Any) -> Any:
        return await asyncio.create_task(handler(request))

    async def retry(request: Any, handler: Any) -> Any:
        try:
            return await handler(request)
        except aiohttp.ServerDisconnectedError:
            return await handler(request)

    with calling("aiohttp", cluster) as caller:
        for outer, rounds in (([], 1), ([in_another_task], 1), ([retry], 2)):
            crashing.received.clear()
            with pytest.raises(aiohttp.ServerDisconnectedError):
                caller.send("GET", "http://payments/", outer=outer)
            assert len(crashing.received) == rounds * ATTEMPTS_MAX


@pytest.mark.asyncio
@pytest.mark.parametrize(("queued", "waited", "counts"), [(9, 1, False), (1, 9, True)])
async def test_aiohttp_total_timeout_ejects_an_instance_only_if_most_of_it_was_spent_waiting_on_it(
    cluster: sync.Client,
    backend: Start,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    queued: int,
    waited: int,
    counts: bool,
) -> None:
    time = 0
    monkeypatch.setattr("recipes.integrations.aiohttp.now", lambda: time)
    hanging = backend("hang")
    sent: list[Any] = []

    async def record(request: Any, handler: Any) -> Any:
        sent.append(request)
        return await handler(request)

    async with watched(cluster, hanging, record) as session:
        holder = await session.get(f"http://{backend().address}/endless")
        call = asyncio.ensure_future(session.get("http://payments/"))
        await eventually(lambda: len(sent) == 2)
        time += queued
        holder.close()
        await eventually(lambda: hanging.received)
        time += waited
        sent[-1]._timer.timeout()
        with pytest.raises(TimeoutError):
            await call
    assert ("ejecting" in caplog.text) == counts


@pytest.mark.asyncio
@pytest.mark.parametrize("is_reading", [True, False])
async def test_aiohttp_total_timeout_ejects_for_a_stalled_body_but_not_a_slow_consumer(
    cluster: sync.Client,
    backend: Start,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_reading: bool,
) -> None:
    monkeypatch.setattr("recipes.integrations.aiohttp.now", lambda: 0.0)
    async with watched(cluster, backend()) as session:
        with pytest.raises(TimeoutError):
            async with session.get("http://payments/endless") as response:
                if is_reading:
                    asyncio.get_running_loop().call_soon(response._timer.timeout)
                else:
                    response._timer.timeout()
                await response.read()
    assert ("ejecting" in caplog.text) == is_reading


def test_aiohttp_request_with_expect_100_continue_delivers_its_body_after_failover(
    cluster: sync.Client, backend: Start
) -> None:
    good = backend()
    register(cluster, backend("drop").address, good.address)
    with calling("aiohttp", cluster) as caller:
        assert caller.send("PUT", "http://payments/", b"body", expect100=True)[:2] == (200, good.address)
    assert [body for *_, body in good.received] == [b"body"]


@pytest.mark.asyncio
@pytest.mark.parametrize("limit", ["connect", "total"])
async def test_aiohttp_timeout_waiting_for_a_full_connection_pool_ejects_no_instance(
    cluster: sync.Client, backend: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, limit: str
) -> None:
    monkeypatch.setattr("recipes.integrations.aiohttp.now", lambda: 0.0)
    other = backend()

    async def fill_pool(request: Any, handler: Any) -> Any:
        async with request.session.get(f"http://{other.address}/endless", middlewares=()):
            if limit == "total":
                asyncio.get_running_loop().call_soon(request._timer.timeout)
            return await handler(request)

    timeout = aiohttp.ClientTimeout(connect=0.02) if limit == "connect" else aiohttp.ClientTimeout(total=600)
    async with watched(cluster, backend(), fill_pool) as session:
        with pytest.raises(TimeoutError):
            await session.get("http://payments/", timeout=timeout)
    assert "ejecting" not in caplog.text


@pytest.mark.asyncio
async def test_aiohttp_inner_middleware_timeout_before_sending_ejects_no_instance(
    cluster: sync.Client, backend: Start, caplog: pytest.LogCaptureFixture
) -> None:
    async def fetch_token(request: Any, handler: Any) -> Any:
        raise TimeoutError

    async with watched(cluster, backend(), fetch_token) as session:
        with pytest.raises(TimeoutError):
            await session.get("http://payments/")
    assert "ejecting" not in caplog.text


def test_aiohttp_calls_fail_over_when_its_private_api_is_unavailable(
    cluster: sync.Client, backend: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.integrations.aiohttp.TIMER", "renamed")
    monkeypatch.setattr("recipes.integrations.aiohttp.FREE_CONNECTIONS", "renamed")
    good = backend()
    register(cluster, f"127.0.0.1:{refusing_port()}", backend("drop").address, good.address)
    with calling("aiohttp", cluster) as caller:
        assert caller.send("PUT", "http://payments/", b"body")[:2] == (200, good.address)
        good.behavior = "drop"
        with pytest.raises(aiohttp.ClientConnectionError):
            caller.send("GET", "http://payments/")


@asynccontextmanager
async def watched(cluster: sync.Client, instance: Backend, *inner: Any) -> AsyncIterator[aiohttp.ClientSession]:
    """Yield a session with one connection, in which the first failure ejects the instance."""
    await asyncio.to_thread(register, cluster, instance.address)
    view = sync.Registry(cluster).discover("payments", ejection=Ejection(failures=1))
    await asyncio.to_thread(view.open)
    middlewares = [Middleware(cluster, services=[view]), *inner]
    try:
        async with aiohttp.ClientSession(middlewares=middlewares, connector=aiohttp.TCPConnector(limit=1)) as session:
            yield session
    finally:
        await asyncio.to_thread(view.close)
