"""An interrupt at any point of a blocking call undoes that call's acquisition, and no other."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, suppress
from importlib import import_module
from operator import attrgetter
from typing import Any

import pytest

import recipes
from recipes import sync
from recipes.sync import Client
from recipes.sync.bridge import run
from recipes.testing import EmbeddedNode
from tests.recipes.cancellation import CancelAt, Moment
from tests.recipes.leases import in_use
from tests.recipes.sync.blocks import BLOCKS, TTL, leased
from tests.recipes.sync.interrupt_points import Interrupt, each_point, ignores_unstarted_coroutines
from tests.support.waiting import eventually, until

pytestmark = [ignores_unstarted_coroutines, pytest.mark.filterwarnings("ignore:.*dropped without being opened")]


@pytest.fixture
def kv(node: EmbeddedNode, namespace: str) -> Iterator[Client]:
    with Client(node.endpoint, namespace=namespace, timeout=30) as client:
        before = in_use(client.leases())
        yield client
        until(lambda: not in_use(client.leases()) - before, "a lease is still renewed")


def enter_and_leave(manager: AbstractContextManager[object]) -> None:
    with manager:
        pass


@pytest.mark.slow
@pytest.mark.parametrize("name", BLOCKS)
def test_interrupt_anywhere_in_a_blocking_primitives_with_block_leaves_no_leased_key(kv: Client, name: str) -> None:
    enter_and_leave(BLOCKS[name](kv))
    for point in each_point():
        manager = BLOCKS[name](kv)
        assert point.run(lambda: enter_and_leave(manager)) == bool(point.stack), point  # noqa: B023
        until(lambda: not leased(kv), point.__repr__)


CALLS: dict[str, tuple[Callable[[Client], Any], str, str]] = {
    "acquire": (BLOCKS["lock"], "acquire", "session.close"),
    "try_acquire": (lambda kv: sync.Semaphore(kv, "x", 1, ttl=TTL), "try_acquire", "session.close"),
    "campaign": (lambda kv: sync.Election(kv, "x", ttl=TTL), "campaign", "resign"),
    "double barrier": (lambda kv: sync.DoubleBarrier(kv, "x", 1, ttl=TTL), "enter", "session.close"),
    "session": (BLOCKS["session"], "open", "close"),
    "registration": (lambda kv: sync.Registry(kv).register("x", "127.0.0.1:1", ttl=TTL, drain=0), "open", "close"),
}
"""How to create an object, the method that acquires, and the method of its result that ends the lease."""


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_blocking_acquire_interrupted_at_any_point_leaves_no_leased_key(kv: Client, name: str) -> None:
    create, acquire, end = CALLS[name]

    def finish(recipe: object, result: object) -> None:
        attrgetter(end)(result)()
        # Release explicitly, because the main thread counts as the holder until then, even if its session has ended.
        if isinstance(recipe, sync.Lock | sync.Semaphore):
            recipe.release()
        elif isinstance(recipe, sync.DoubleBarrier):
            recipe.leave()

    recipe = create(kv)
    finish(recipe, getattr(recipe, acquire)())
    results = []
    for point in each_point():
        recipe = create(kv)
        method = getattr(recipe, acquire)

        def call() -> None:
            nonlocal results
            results = [method()]  # noqa: B023

        if not point.run(call):
            finish(recipe, results[0])
        until(lambda: not leased(kv), point.__repr__)


@pytest.mark.slow
def test_an_interrupt_frees_only_its_own_permit_of_a_shared_semaphore(kv: Client) -> None:
    shared = sync.Semaphore(kv, "x", 2, ttl=TTL)
    enter_and_leave(shared)

    def let_another_thread_enter() -> None:
        permits.append(other.submit(shared.__enter__).result())
        raise Interrupt

    with ThreadPoolExecutor(1) as other:
        for point in each_point(let_another_thread_enter):
            permits: list[sync.HeldPermit] = []
            if point.run(lambda: enter_and_leave(shared)):
                until(lambda: leased(kv) == [permits[0].key], point.__repr__)  # noqa: B023
                permits[0].check()
                other.submit(shared.__exit__, None, None, None).result()


@pytest.mark.slow
def test_interrupted_lock_reentry_keeps_the_outer_hold(kv: Client) -> None:
    lock = sync.Lock(kv, "x", ttl=TTL, reentrant=True)
    with lock as held:
        for point in each_point():
            point.run(lambda: enter_and_leave(lock))
            assert leased(kv) == [held.key], point
    assert not leased(kv)


@pytest.mark.slow
def test_interrupt_releases_the_lock_once_the_block_of_its_handle_has_begun(kv: Client) -> None:
    lock = sync.Lock(kv, "x", ttl=TTL)
    enter_and_leave(lock.acquire())
    for point in each_point():
        held = lock.acquire()
        point.run(lambda: enter_and_leave(held))  # noqa: B023
        if {"__get__", "__enter__"} & set(point.stack) or point.stack[:1] in (["enter_and_leave"], ["<lambda>"]):
            # The interrupt may have come before the block was entered, so release by hand if it is still held.
            with suppress(sync.NotHeldError):
                lock.release()
        until(lambda: not leased(kv), point.__repr__)


@pytest.mark.slow
def test_interrupted_lock_release_either_frees_the_lock_or_can_be_called_again(kv: Client) -> None:
    lock = sync.Lock(kv, "x", ttl=TTL)
    for point in each_point():
        lock.acquire()
        point.run(lock.release)
        if point.stack in (["release"], ["finish", "release"], ["__init__", "finish", "release"]):
            assert lock.release()
        until(lambda: not leased(kv), point.__repr__)


@pytest.mark.slow
def test_an_interrupt_neither_loses_nor_acknowledges_a_job(kv: Client) -> None:
    queue = sync.Queue(kv, "x")
    handled: list[sync.Job] = []
    claimed = None

    def handle() -> None:
        nonlocal claimed, handled
        claimed = consumer.claim(timeout=30)
        with claimed:
            handled = [claimed]

    with queue.consumer(ttl=TTL) as consumer:
        queue.put("item")
        for point in each_point():
            handled, claimed = [], None
            point.run(handle)
            if claimed is not None and {"__get__", "__enter__"} & set(point.stack):
                # The interrupt may have come before the block was entered, so release by hand if it is still held.
                with suppress(sync.NotHeldError):
                    claimed.release()
            until(lambda: not any("/claims/" in key for key in leased(kv)), point.__repr__)
            if not queue.stats().ready:
                assert handled, point
                queue.put("item")


@pytest.mark.slow
def test_interrupted_run_once_block_is_never_recorded_as_done_without_having_run(kv: Client) -> None:
    names = map(str, itertools.count())
    runs = 0

    def run_once() -> None:
        nonlocal runs
        with once:
            runs += once.mine

    for point in each_point(stride=2):
        name = next(names)
        once = sync.Once(kv, name, ttl=TTL)
        runs = 0
        point.run(run_once)
        until(lambda: not leased(kv), point.__repr__)
        with sync.Once(kv, name, ttl=TTL, retry=True) as again:
            assert runs or again.mine, point


@pytest.mark.slow
def test_interrupted_locked_function_releases_its_lock(node: EmbeddedNode, namespace: str, kv: Client) -> None:
    svc = sync.Service("x", endpoints=node.endpoint, namespace=namespace, ttl=TTL)

    @svc.locked("report")
    def report() -> None:
        pass

    with svc:
        report()
        for point in each_point(stride=2):
            point.run(report)
            until(lambda: not any("report/" in key for key in leased(kv)), point.__repr__)


def test_lock_entered_manually_or_via_exit_stack_stays_held_until_exited(kv: Client) -> None:
    lock = sync.Lock(kv, "x", ttl=TTL)
    looked_up = lock.__exit__
    held = lock.__enter__()
    del looked_up
    with ExitStack() as stack:
        other = stack.enter_context(sync.Lock(kv, "y", ttl=TTL))
        assert leased(kv) == [held.key, other.key]
    lock.__exit__(None, None, None)
    assert not leased(kv)


def test_generator_resumed_on_another_thread_releases_its_own_semaphore_permit(kv: Client) -> None:
    shared = sync.Semaphore(kv, "x", 2, ttl=TTL)

    def stream() -> Iterator[None]:
        with shared:
            yield

    generator = stream()
    next(generator)
    with ThreadPoolExecutor(1) as other:
        held = other.submit(shared.__enter__).result()
        other.submit(list, generator).result()
        assert leased(kv) == [held.key]
        other.submit(shared.__exit__, None, None, None).result()


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["early", "late"])
@pytest.mark.asyncio
async def test_cancelled_task_frees_only_its_own_semaphore_permit(
    node: EmbeddedNode, namespace: str, moment: Moment
) -> None:
    async def cycle() -> None:
        async with shared:
            await asyncio.sleep(0)

    async with recipes.Client(node.endpoint, namespace=namespace, timeout=30) as kv:
        shared = recipes.Semaphore(kv, "x", 2, ttl=TTL)

        async def only_the_other_holds() -> bool:
            return [item.key for item in await shared.holders()] == [held.key]

        async with shared as held:
            for number in itertools.count(1):
                cancelling = CancelAt(cycle(), number, moment)
                await asyncio.wait({asyncio.ensure_future(cancelling)})
                await eventually(only_the_other_holds)
                if not cancelling.hit:
                    break
        assert number > 2


@pytest.mark.slow
@pytest.mark.parametrize("how", ["with", "start"])
def test_interrupted_service_start_leaves_no_service_running(node: EmbeddedNode, namespace: str, how: str) -> None:
    # A service does more work at its start once uvicorn is imported. Import it here, so that the result does not depend
    # on which tests have run before.
    with suppress(ImportError):
        import_module("uvicorn")

    def is_stopped() -> bool:
        return svc._runtime.loop is None

    def start() -> None:
        nonlocal has_returned
        svc.start()
        has_returned = True

    with sync.Service("x", endpoints=node.endpoint, namespace=namespace):
        pass
    for point in each_point():
        svc = sync.Service("x", endpoints=node.endpoint, namespace=namespace, workers=False)
        svc.task(name="task")(lambda: None)
        has_returned = False
        is_interrupted = point.run(start if how == "start" else lambda: enter_and_leave(svc))  # noqa: B023
        assert is_interrupted == bool(point.stack), point
        if has_returned:
            svc.stop()
        until(is_stopped, point.__repr__)


def test_entering_a_running_service_raises_and_does_not_stop_it(node: EmbeddedNode, namespace: str) -> None:
    svc = sync.Service("x", endpoints=node.endpoint, namespace=namespace)
    with svc:
        with pytest.raises(RuntimeError, match="already running"):
            enter_and_leave(svc)
        assert svc.client.get("a", timeout=30) is None


@pytest.mark.slow
def test_interrupted_plain_locked_function_of_an_async_service_releases_its_lock(
    node: EmbeddedNode, namespace: str, kv: Client
) -> None:
    svc = recipes.Service("x", endpoints=node.endpoint, namespace=namespace, ttl=TTL)

    @svc.locked("report", timeout=30)
    def report() -> None:
        pass

    run(svc.start())
    try:
        report()
        for point in each_point():
            assert point.run(report) == bool(point.stack), point
            report()
            assert not leased(kv), point
    finally:
        run(svc.stop())
