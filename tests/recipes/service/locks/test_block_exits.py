"""``svc.lock`` blocks that end by an interrupt, out of order, or in another task or thread."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing

import pytest

from recipes import Client, Service, SessionLostError, sync
from tests.recipes.sync.interrupt_points import each_point, ignores_unstarted_coroutines
from tests.support.waiting import until

both_services = pytest.mark.parametrize("kind", [Service, sync.Service], ids=["async", "blocking"])


def stream(lock):
    with lock as held:
        yield held


async def async_stream(lock, closed: asyncio.Event):
    try:
        async with lock as held:
            yield held
    finally:
        closed.set()


@pytest.mark.slow
@ignores_unstarted_coroutines
@both_services
def test_interrupted_block_releases_its_lock_and_the_next_block_holds_it(node, namespace, kind):
    lock = kind("shop", endpoints=node.endpoint, namespace=namespace, ttl=600).lock("exports")

    def export():
        with lock:
            pass

    with sync.Client(node.endpoint, namespace=namespace, timeout=30) as store:
        for point in each_point():
            point.run(export)
            with lock as held:
                assert store.txn(when=[held.guard()], then=[]), point
            until(lambda: not store.range("exports/", prefix=True), point.__repr__)


@both_services
def test_lock_is_held_until_the_last_of_overlapping_generators_ends(make, store, kind):
    svc = make(kind)
    generators = [stream(svc.lock("exports")) for _ in range(3)]
    (key,) = {next(generator).key for generator in generators}
    for generator in generators:
        assert store.get(key)
        list(generator)
    assert not store.get(key)


@both_services
def test_generator_that_ends_on_another_thread_releases_its_own_permit(make, store, kind):
    lock = make(kind).lock("exports", limit=2)
    generator = stream(lock)
    with ThreadPoolExecutor(1) as other:
        other.submit(next, generator).result()
    with lock as held:
        list(generator)
        assert [item.key for item in store.range("exports/", prefix=True)] == [held.key]


@pytest.mark.asyncio
@pytest.mark.parametrize("is_shared", [False, True])
async def test_block_keeps_the_lock_of_a_generator_that_was_left_early(make, kv: Client, is_shared):
    svc = make()
    lock = svc.lock("exports")
    closed = asyncio.Event()
    async for _ in async_stream(lock, closed):
        break
    async with lock if is_shared else svc.lock("exports") as held:
        await closed.wait()
        assert await kv.get(held.key)
    assert not await kv.get(held.key)


@pytest.mark.asyncio
async def test_loss_is_raised_while_a_generator_shares_the_lock(make, kv: Client):
    svc = make()

    async def export(generator):
        async with svc.lock("exports"):
            await kv.delete((await anext(generator)).key)
            await asyncio.Future()

    async with aclosing(async_stream(svc.lock("exports"), asyncio.Event())) as generator:
        with pytest.raises(SessionLostError):
            await export(generator)


@pytest.mark.asyncio
async def test_dropped_async_generator_releases_its_own_permit(make, kv: Client):
    lock = make().lock("exports", limit=2)
    closed = asyncio.Event()
    entered = asyncio.Event()

    async def export():
        async with lock as held:
            entered.set()
            await closed.wait()
            return await kv.get(held.key)

    async for _ in async_stream(lock, closed):
        other = asyncio.create_task(export())
        await entered.wait()
        break
    assert await other
