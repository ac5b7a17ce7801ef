"""What only aiohttp has: a retry of its own, a deadline for the whole call, and a chain of middleware."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest

from recipes import Ejection, sync
from recipes.integrations.aiohttp import Middleware
from recipes.routing.upstream import ATTEMPTS_MAX
from tests.recipes.integrations.backends import Backend, calling
from tests.recipes.integrations.conftest import register
from tests.support.waiting import eventually

Start = Callable[..., Backend]


def test_its_own_retry_adds_no_attempt_but_outer_middleware_can_retry(cluster: sync.Client, backend: Start) -> None:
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
async def test_total_counts_against_an_instance_only_if_it_had_most_of_the_time(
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
async def test_total_counts_for_a_stalled_body_but_not_for_a_slow_consumer(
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
