"""On which event loop the work of an outbox or an inbox runs, and when it starts and stops."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

import recipes
from recipes._runtime.event_loops.background import background_loop
from recipes.integrations._outbox.background import BackgroundWork
from recipes.integrations._outbox.tables import Database
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

BLOCKING_DRIVER = Database("blocking")
ASYNC_DRIVER = Database("async", spawn=asyncio.to_thread)


class Work:
    """Records where it runs and how often it is notified."""

    def __init__(self) -> None:
        self.loops: list[asyncio.AbstractEventLoop] = []
        self.notifications = 0

    async def __call__(self, notified: asyncio.Event) -> None:
        loop = asyncio.get_running_loop()
        self.loops.append(loop)
        try:
            while await notified.wait():
                notified.clear()
                self.notifications += 1
        finally:
            # Yield to the event loop, as the cleanup of real background work does.
            await asyncio.sleep(0)
            self.loops.remove(loop)


@pytest_asyncio.fixture
async def svc(node, namespace) -> AsyncIterator[recipes.Service]:
    service = recipes.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=60)
    yield service
    await service.client.close()


@pytest.mark.parametrize("database", [BLOCKING_DRIVER, ASYNC_DRIVER], ids=lambda database: database.label)
async def test_work_starts_once_at_its_first_use_and_again_after_a_close(svc, database):
    work = Work()
    background = BackgroundWork(svc._runtime, database, work)
    loop = background_loop() if database is BLOCKING_DRIVER else asyncio.get_running_loop()
    for _ in range(2):
        work.notifications = 0
        background.notify()
        await eventually(lambda: work.notifications == 1)
        background.notify()
        await eventually(lambda: work.notifications == 2)
        assert work.loops == [loop]
        await background.close()
        await eventually(lambda: not background._running)
        assert work.loops == []


async def test_work_moves_to_the_loop_of_the_service_and_ends_before_its_stop_returns(svc):
    work = Work()
    background = BackgroundWork(svc._runtime, BLOCKING_DRIVER, work)
    background.notify()
    await eventually(lambda: work.notifications == 1)
    async with svc:
        await eventually(lambda: work.loops == [asyncio.get_running_loop()])
        await asyncio.to_thread(background.notify)
        await eventually(lambda: work.notifications == 2)
        assert work.loops == [asyncio.get_running_loop()]
    assert work.loops == []


async def test_close_waits_for_the_cleanup_of_work_on_its_own_loop(svc):
    work = Work()
    background = BackgroundWork(svc._runtime, ASYNC_DRIVER, work)
    await background.open()
    await eventually(lambda: work.loops)
    await background.close()
    assert work.loops == []


async def test_work_of_an_async_driver_does_not_start_without_a_loop(svc):
    background = BackgroundWork(svc._runtime, ASYNC_DRIVER, Work())
    await asyncio.to_thread(background.notify)
    assert not background._running
