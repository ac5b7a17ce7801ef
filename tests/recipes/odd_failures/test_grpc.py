"""The gRPC channels. They call the test's own node, as if it were an instance of a service."""

from __future__ import annotations

import pytest

from recipes import Registry
from recipes.integrations.grpc import AsyncChannel, Channel
from tests.recipes.odd_failures.forms import BLOCKING, only, plain_functions
from tests.recipes.odd_failures.models import Strategy
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

STATUS = "/etcdserverpb.Maintenance/Status"


async def open_channel(form, faults, node, *, strategy_fails=True):
    registry = form.api.Registry(form.kv)
    await form.enter(registry.register("stock", node.endpoint))
    view = await form.enter(registry.discover("stock", strategy=Strategy(faults, fails=strategy_fails)))
    return await form.enter((Channel if form.is_blocking else AsyncChannel)(form.kv, view))


@plain_functions
async def test_strategy(form, faults, node):
    status = (await open_channel(form, faults, node)).unary_unary(STATUS)
    for _ in faults:
        await form.check_raises(lambda: status(b"", timeout=SECONDS_MAX))


@only(BLOCKING)
async def test_strategy_of_a_future(form, faults, node):
    status = (await open_channel(form, faults, node)).unary_unary(STATUS)
    for _ in faults:
        await form.check_raises(lambda: status.future(b"", timeout=SECONDS_MAX).result())


@only(BLOCKING)
async def test_strategy_of_a_future_that_has_waited_for_an_instance(form, faults, node, other):
    """The strategy runs on another thread then."""
    view = await form.enter(form.api.Registry(form.kv).discover("stock", strategy=Strategy(faults, fails=True)))
    status = (await form.enter(Channel(form.kv, view))).unary_unary(STATUS)
    for _ in faults:
        await eventually(lambda: not view.available)
        future = await form.call(lambda: status.future(b"", timeout=SECONDS_MAX, wait_for_ready=True))
        async with Registry(other).register("stock", node.endpoint):
            await eventually(future.done)
        assert future.exception() is not None


@plain_functions
async def test_strategy_of_a_stream(form, faults, node):
    status = (await open_channel(form, faults, node)).unary_stream(STATUS)

    def read():
        return list(status(b"", timeout=SECONDS_MAX))

    async def async_read():
        return [response async for response in status(b"", timeout=SECONDS_MAX)]

    for _ in faults:
        await form.check_raises(read if form.is_blocking else async_read)


@plain_functions
async def test_deserializer(form, faults, node):
    def deserialize(response):
        faults.trigger()
        return response

    status = (await open_channel(form, faults, node, strategy_fails=False)).unary_unary(STATUS, None, deserialize)

    async def async_call():
        # grpc.aio reports the failure of a deserializer by returning None.
        assert await status(b"", timeout=SECONDS_MAX) is not None

    for _ in faults:
        await form.check_raises((lambda: status(b"", timeout=SECONDS_MAX)) if form.is_blocking else async_call)
