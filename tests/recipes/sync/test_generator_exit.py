"""A block in a generator releases what it holds on whichever thread the generator is closed or collected."""

from __future__ import annotations

import asyncio
import gc
import threading
from contextlib import ExitStack, closing

import pytest

import recipes
from recipes import sync
from recipes._core.blocking import blocking_block
from recipes._runtime.event_loops.background import background_loop, lease_loop
from tests.recipes.sync.blocks import BLOCKS, TTL, leased
from tests.recipes.sync.loop_thread import call_on
from tests.support.waiting import SECONDS_MAX, eventually, until

pytestmark = pytest.mark.slow


@pytest.fixture
def kv(node, namespace):
    with sync.Client(node.endpoint, namespace=namespace, timeout=30) as client:
        yield client


@pytest.fixture
def create(node, namespace, kv):
    def service(kind):
        return kind("shop", endpoints=node.endpoint, namespace=namespace, ttl=TTL)

    def claim(_):
        queue = sync.Queue(kv, "x")
        queue.put("item")
        return cleanup.enter_context(queue.consumer(ttl=TTL)).claim(timeout=30)

    makers = {
        **BLOCKS,
        "permit": lambda kv: sync.Semaphore(kv, "x", 2, ttl=TTL),
        "registration": lambda kv: sync.Registry(kv).register("x", "127.0.0.1:1", ttl=TTL, drain=0),
        "job": claim,
        "blocking service": lambda _: service(sync.Service).lock("x"),
        "async service": lambda _: service(recipes.Service).lock("x"),
    }
    with ExitStack() as cleanup:
        yield lambda name: makers[name](kv)


def with_statement(manager):
    with manager:
        yield


def exit_stack(manager):
    with ExitStack() as stack:
        stack.enter_context(manager)
        yield


def acquire_and_release(lock):
    lock.acquire()
    try:
        yield
    finally:
        lock.release()


HOLDS = [*BLOCKS, "permit", "registration", "job", "blocking service", "async service"]


@pytest.mark.parametrize("loop", [background_loop, lease_loop])
@pytest.mark.parametrize(
    ("name", "style"),
    [
        *((name, with_statement) for name in HOLDS),
        ("lock", exit_stack),
        ("async service", exit_stack),
        ("lock", acquire_and_release),
    ],
)
def test_generator_that_is_closed_on_a_library_thread_releases_its_hold(kv, create, name, style, loop):
    before = set(kv.leases())
    generator = style(create(name))
    next(generator)
    held = leased(kv)
    in_use = set(kv.leases()) - before
    assert held or in_use
    call_on(loop(), generator.close)
    until(lambda: not set(held) & set(leased(kv)) if held else not in_use & set(kv.leases()))


@pytest.mark.parametrize("name", ["lock", "async service"])
def test_generator_in_a_cycle_that_is_collected_on_the_background_thread_releases_its_lock(kv, create, name):
    cycle = [with_statement(create(name))]
    cycle.append(cycle)
    next(cycle[0])
    del cycle
    call_on(background_loop(), gc.collect)
    until(lambda: not leased(kv))


def test_closing_a_generator_does_not_wait_for_a_loop_that_waits_for_its_thread(kv, create, monkeypatch):
    monkeypatch.setattr(blocking_block, "GENERATOR_EXIT_SECONDS_MAX", 0.01)
    generator = with_statement(create("lock"))
    next(generator)
    closed = threading.Event()
    in_time = []
    background_loop().call_soon_threadsafe(lambda: in_time.append(closed.wait(SECONDS_MAX)))
    generator.close()
    closed.set()
    until(lambda: not leased(kv))
    assert in_time == [True]


@pytest.mark.parametrize("name", ["permit", "service"])
def test_exit_stack_of_an_ended_thread_releases_its_own_permit_of_a_shared_object(node, namespace, kv, create, name):
    svc = sync.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=TTL)
    shared = create("permit") if name == "permit" else svc.lock("x", limit=2)
    generator = exit_stack(shared)
    request = threading.Thread(target=next, args=[generator])
    request.start()
    request.join()
    with shared as held:
        closer = threading.Thread(target=generator.close)
        closer.start()
        closer.join()
        until(lambda: leased(kv) == [held.key])


async def request_that_starts(generators):
    to_thread = pytest.importorskip("anyio.to_thread")
    await to_thread.run_sync(next, generators[0])


@pytest.mark.asyncio
async def test_idle_pool_thread_does_not_keep_a_dropped_generator_alive(kv, create):
    generators = [with_statement(create("lock"))]
    await request_that_starts(generators)
    generators.clear()
    await eventually(lambda: not leased(kv))


@pytest.fixture
def quick_checks(monkeypatch):
    monkeypatch.setattr(blocking_block, "CHECK_SECONDS", 0.02)
    monkeypatch.setattr(blocking_block, "open_blocks", blocking_block.OpenBlocks())
    thresholds = gc.get_threshold()
    # Disable automatic garbage collection, which would not run on an idle server either.
    gc.set_threshold(0)
    yield
    gc.set_threshold(*thresholds)


@pytest.mark.asyncio
async def test_generator_that_a_request_has_dropped_in_a_cycle_is_collected(kv, create, quick_checks):
    cycle = [with_statement(create("async service"))]
    cycle.append(cycle)
    await asyncio.create_task(request_that_starts(cycle))
    del cycle
    await eventually(lambda: not leased(kv))


@pytest.mark.asyncio
async def test_generator_that_outlives_its_request_keeps_its_lock_and_is_reported(kv, create, quick_checks, caplog):
    with closing(with_statement(create("async service"))) as generator:
        await asyncio.create_task(request_that_starts([generator]))
        await eventually(lambda: "the request that entered `with svc.lock('x')` has ended" in caplog.text)
        assert leased(kv)
