"""A cancelled holder keeps its lock for its threads, and a shielded function finishes under it."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import copy_context
from pathlib import Path

import anyio
import pytest
from asgiref.sync import sync_to_async
from tornado.concurrent import run_on_executor

from recipes import AcquireTimeoutError, Client, HeldLock, Lock, Service, SessionLostError, sync
from recipes.service.handlers.handler_scope import is_handler_of
from tests.support.waiting import SECONDS_MAX, eventually, run_ready_tasks

pytestmark = pytest.mark.slow


@pytest.fixture
def logged(caplog):
    return lambda: [record for record in caplog.records if record.name == "recipes.locks.cancellation"]


class Work:
    """A body that runs until the test lets it finish."""

    def __init__(self) -> None:
        self.has_begun = asyncio.Event()
        self.may_finish = asyncio.Event()
        self.has_finished = False

    async def run(self) -> None:
        self.has_begun.set()
        await self.may_finish.wait()
        self.has_finished = True

    async def cancel(self, call) -> asyncio.Task:
        """Start a call that runs this body, and cancel it there."""
        self.has_begun.clear()
        task = asyncio.create_task(call)
        await self.has_begun.wait()
        task.cancel()
        return task


async def ends_cancelled(task: asyncio.Task) -> bool:
    await eventually(task.done)
    return task.cancelled()


@pytest.mark.asyncio
@pytest.mark.parametrize("options", [{}, {"limit": 2}, {"skip": True}], ids=str)
async def test_shielded_function_finishes_under_its_lock_and_those_of_its_caller(make, kv: Client, logged, options):
    svc = make()
    work = Work()

    async def call():
        async with svc.lock("locks/outer"):
            await svc.locked("locks/inner", shield=True, **options)(work.run)()

    task = await work.cancel(call())
    for _ in range(3):
        assert len(await kv.range("locks/", prefix=True)) == 2
        task.cancel()
    work.may_finish.set()
    assert await ends_cancelled(task)
    assert work.has_finished
    assert not logged()
    async with Lock(kv, "locks", timeout=30):
        pass


@pytest.mark.asyncio
async def test_shielded_function_reenters_locks_and_keeps_its_own_timeouts(make):
    svc = make()

    @svc.locked("x", shield=True, timeout=0)
    async def descend(held: HeldLock, depth: int):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Future()
        return await descend(depth - 1) if depth else held

    async with svc.lock("x") as held:
        assert await descend(2) is held


@pytest.mark.asyncio
async def test_shielded_call_is_cancelled_while_it_waits_for_the_lock(make, kv: Client):
    async with Lock(kv, "x"):
        task = asyncio.create_task(make().locked("x", shield=True)(Work().run)())
        await eventually(Lock(kv, "x").waiters)
        task.cancel()
        assert await ends_cancelled(task)


@pytest.mark.asyncio
@pytest.mark.parametrize("shield", [False, True])
async def test_loss_cancels_the_function_without_a_warning(make, logged, shield):
    @make().locked("x", shield=shield)
    async def lose(held: HeldLock):
        await held.session.close()
        await eventually(lambda: False)

    with pytest.raises(SessionLostError):
        await lose()
    assert not logged()


@pytest.mark.asyncio
async def test_failure_of_a_shielded_function_is_logged_only_after_a_cancellation(make, logged):
    work = Work()

    @make().locked("x", shield=True)
    async def fail():
        await work.run()
        raise KeyError

    task = await work.cancel(fail())
    work.may_finish.set()
    assert await ends_cancelled(task)
    with pytest.raises(KeyError):
        await fail()
    assert [record.exc_info[0] for record in logged()] == [KeyError]


def test_exit_of_a_shielded_function_reaches_its_caller_and_does_not_stop_the_loop(make):
    @make().locked("x", shield=True)
    async def leave():
        sys.exit(3)

    async def main():
        with pytest.raises(SystemExit, match="3"):
            await leave()

    asyncio.run(main())


def test_loop_shutdown_cancels_a_shielded_function_and_releases_its_lock(make, store, logged):
    work = Work()
    asyncio.run(work.cancel(make().locked("x", shield=True)(work.run)()))
    assert sync.Lock(store, "x").holder() is None
    assert not logged()


@pytest.mark.parametrize(
    "bridge", ["to_thread", "run_in_executor", "sync_to_async", "gather", "wait", "shield", "anyio"]
)
def test_lock_of_a_shielded_function_outlasts_its_thread_when_the_loop_shuts_down(make, store, logged, bridge):
    has_begun, is_cancelled, is_over = threading.Event(), threading.Event(), threading.Event()
    holders = []

    def write():
        has_begun.set()
        is_cancelled.wait(SECONDS_MAX)
        holders.extend(sync.Lock(store, "x").holder() for _ in range(5))

    def submit():
        return asyncio.get_running_loop().run_in_executor(pool, write)

    @make().locked("x", shield=True)
    async def settle():
        try:
            await {
                "to_thread": lambda: asyncio.to_thread(write),
                "run_in_executor": submit,
                "wait": lambda: asyncio.wait({submit()}),
                "shield": lambda: asyncio.shield(submit()),
                "sync_to_async": lambda: sync_to_async(write)(),
                "gather": lambda: asyncio.gather(asyncio.to_thread(write)),
                # Before AnyIO 4.17, a cancellation by asyncio abandons the thread without this option too.
                "anyio": lambda: anyio.to_thread.run_sync(write, abandon_on_cancel=True),
            }[bridge]()
        finally:
            # Release the thread only after a few loop iterations, so that it is still running when shield=True checks
            # for it.
            asyncio.create_task(run_ready_tasks()).add_done_callback(lambda _: is_cancelled.set())

    async def main():
        unrelated = asyncio.get_running_loop().run_in_executor(pool, copy_context().run, is_over.wait, SECONDS_MAX)
        without_context = asyncio.get_running_loop().run_in_executor(pool, is_over.wait, SECONDS_MAX)
        in_anyio = asyncio.create_task(anyio.to_thread.run_sync(is_over.wait, SECONDS_MAX, abandon_on_cancel=True))
        call = asyncio.create_task(settle())
        await eventually(has_begun.is_set)
        return call, unrelated, without_context, in_anyio

    with ThreadPoolExecutor() as pool:
        other = pool.submit(is_over.wait, SECONDS_MAX)
        asyncio.run(main())
        assert not other.done()
        is_over.set()
    assert len(holders) == 5
    assert all(holders)
    assert sync.Lock(store, "x").holder() is None
    assert not logged()


@pytest.mark.one_server_suffices
def test_thread_of_a_shielded_function_keeps_its_lock_for_longer_than_the_ttl(make, store, logged):
    ttl = 4
    has_begun = threading.Event()
    waits = []

    def write():
        has_begun.set()
        try:
            with sync.Lock(store, "x", timeout=ttl + 1):
                waits.append("acquired")
        except AcquireTimeoutError:
            waits.append("timed out")

    @make(ttl=ttl).locked("x", shield=True)
    async def settle():
        await asyncio.get_running_loop().run_in_executor(pool, write)

    async def main():
        call = asyncio.create_task(settle())
        await eventually(has_begun.is_set)
        return call

    with ThreadPoolExecutor() as pool:
        asyncio.run(main())
    assert waits == ["timed out"]
    assert not logged()


@pytest.mark.parametrize("shuts_down", [False, True])
def test_shield_covers_run_on_executor_unless_the_loop_shuts_down(make, store, logged, shuts_down):
    has_begun, may_finish = threading.Event(), threading.Event()
    holders = []

    class Handler:
        executor = ThreadPoolExecutor()

        @run_on_executor
        def write(self):
            has_begun.set()
            may_finish.wait(SECONDS_MAX)
            holders.extend(sync.Lock(store, "x").holder() for _ in range(5))

        @make().locked("x", shield=True)
        async def post(self):
            await self.write()

    async def main():
        request = asyncio.create_task(Handler().post())
        await eventually(has_begun.is_set)
        if not shuts_down:
            request.cancel()
            await run_ready_tasks()
            may_finish.set()
            await asyncio.wait({request})

    with Handler.executor:
        asyncio.run(main())
        may_finish.set()
    assert bool(holders[-1]) is not shuts_down
    assert not logged()


@pytest.mark.asyncio
@pytest.mark.parametrize("has_thread", [False, True])
async def test_leader_that_holds_a_lock_at_a_normal_stop_keeps_it_only_if_it_has_a_thread(make, store, has_thread):
    svc = make()
    has_begun, is_over = threading.Event(), threading.Event()

    def work():
        has_begun.set()
        if has_thread:
            is_over.wait(SECONDS_MAX)

    @svc.leader("planner")
    async def plan():
        async with svc.lock("x"):
            await asyncio.to_thread(work) if has_thread else work()
            await asyncio.Future()

    async with svc:
        await eventually(has_begun.is_set)
    holder = await asyncio.to_thread(sync.Lock(store, "x").holder)
    is_over.set()
    assert (holder is not None) == has_thread


@pytest.mark.asyncio
async def test_anyio_does_not_repeat_its_cancellation_during_a_shielded_function(make):
    caller = asyncio.current_task()
    cancellations = []

    @make().locked("x", shield=True)
    async def work():
        scope.cancel()
        for _ in range(100):
            await asyncio.sleep(0)
        cancellations.append(caller.cancelling())

    with anyio.CancelScope() as scope:
        await work()
    assert scope.cancelled_caught
    assert cancellations == [1]


@pytest.mark.asyncio
async def test_retry_of_a_shielded_task_waits_for_the_attempt_that_timed_out(make, kv: Client):
    svc = make()
    work = Work()
    calls = []

    @svc.task(timeout=1, retry_delay=0.01, max_tries=100)
    @svc.locked("x", shield=True)
    async def export():
        calls.append(is_handler_of(svc._runtime))
        await work.run()

    async with svc:
        await export.enqueue()
        await work.has_begun.wait()
        await eventually(Lock(kv, "x").waiters)
        during = calls.copy()
        work.may_finish.set()
        await eventually(lambda: len(calls) > 1)
    assert during == [True]


def test_shield_accepts_a_plain_function_and_rejects_a_context_manager(make):
    @asynccontextmanager
    async def block():
        yield

    assert make(sync.Service).locked("x", shield=True)(lambda: 7)() == 7
    with pytest.raises(TypeError, match="a with block cannot be shielded"):
        make(Service).locked("x", shield=True)(block)


@pytest.mark.asyncio
@pytest.mark.usefixtures("complete_cleanup")
async def test_cancellation_without_a_thread_releases_the_lock_silently(make, kv: Client, caplog):
    svc = make()
    work = Work()

    async def block():
        async with svc.lock("x"):
            await work.run()

    for call in (svc.locked("x")(work.run)(), block()):
        assert await ends_cancelled(await work.cancel(call))
        assert await Lock(kv, "x").holder() is None
    assert not caplog.messages


@pytest.mark.processes
def test_web_views_lose_no_deposit_after_a_disconnect_or_a_timeout(node, namespace):
    command = [sys.executable, "-m", f"{__package__}.cancelled_requests", node.endpoint, namespace]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[4], timeout=240)
    forms = ["fastapi plain", "fastapi async", "fastapi shielded", "fastapi dependency"]
    forms += ["django guide", "django async", "django shielded"]
    assert json.loads(output) == {form: {"disconnect": 120, "timeout": 120} for form in forms}
