"""A caller that waits for a lock because of one that it holds is reported, whichever kinds of lock it nests."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

import httpx
import pytest

import recipes
from recipes import Client, Lock, MultiLock, RWLock, Semaphore, SessionLostError, sync
from recipes.locks import deadlocks
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ITSELF = "is waiting for itself"
ACQUIRED = "which it has acquired itself; the library cannot tell"
STARTER = "held by the call that started its task"

BARE = ["Lock", "MultiLock"]
DECLARED = ["svc.lock", "svc.locked", "svc.lock with a limit"]
CONFLICTS = [
    *itertools.product(BARE, BARE + DECLARED),
    *itertools.product(DECLARED, BARE),
    *itertools.product(["read", "write", "Semaphore", "longer name"], ["Lock", "svc.locked"]),
    ("read", "write"),
    ("write", "read"),
    ("write", "write"),
    ("Semaphore", "Semaphore"),
]
"""Each outer lock with an inner one that has to wait for it."""


def lock_of(kind: str, library, svc, name: str):
    @contextmanager
    def block():
        yield

    @asynccontextmanager
    async def async_block():
        yield

    return {
        "Lock": lambda: library.Lock(svc.client, name),
        "longer name": lambda: library.Lock(svc.client, f"{name}/7"),
        "MultiLock": lambda: library.MultiLock(svc.client, [name, f"{name}-other"]),
        "read": lambda: library.RWLock(svc.client, name).read_lock(),
        "write": lambda: library.RWLock(svc.client, name).write_lock(),
        "Semaphore": lambda: library.Semaphore(svc.client, name, 1),
        "svc.lock": lambda: svc.lock(name),
        "svc.lock with a limit": lambda: svc.lock(name, limit=2),
        "svc.locked": lambda: svc.locked(name)(block if library is sync else async_block)(),
    }[kind]()


@pytest.fixture
def long_wait(monkeypatch, caplog):
    """Check each wait immediately, and end it. ``with long_wait(text):`` expects one, with that warning or none."""
    check = deadlocks.warn_if_waiting_for_itself

    def check_and_end(what, caller, waiter):
        check(what, caller, waiter)
        waiter._sleep = end
        waiter._woken(SessionLostError("the test has ended the wait"))

    async def end():
        raise SessionLostError("the test has ended the wait")

    @contextmanager
    def expect(text: str | None, *, is_repeat: bool = False):
        caplog.clear()
        if not is_repeat:
            monkeypatch.setattr(deadlocks, "_warned", set())
        with monkeypatch.context() as patch:
            patch.setattr(deadlocks, "LONG_WAIT_SECONDS", 0)
            patch.setattr(deadlocks, "warn_if_waiting_for_itself", check_and_end)
            with pytest.raises(SessionLostError, match="the test has ended the wait"):
                yield
        warnings = [message for message in caplog.messages if "the caller is waiting" in message]
        assert len(warnings) == (text is not None)
        assert all(text in warning for warning in warnings)

    return expect


async def enter(lock) -> None:
    async with lock:
        pass


def enter_blocking(lock) -> None:
    with lock:
        pass


@pytest.mark.asyncio
async def test_each_mix_of_async_locks_warns_in_the_holders_task_and_in_one_that_it_starts(make, long_wait):
    svc = make()
    for outer, inner in CONFLICTS:
        name = f"{outer}, {inner}"
        async with lock_of(outer, recipes, svc, name):
            with long_wait(ITSELF):
                await enter(lock_of(inner, recipes, svc, name))
            with long_wait(STARTER):
                await asyncio.create_task(enter(lock_of(inner, recipes, svc, name)))


def test_each_mix_of_blocking_locks_warns(make, long_wait):
    svc = make(sync.Service)
    for outer, inner in CONFLICTS:
        name = f"{outer}, {inner}"
        with lock_of(outer, sync, svc, name), long_wait(ITSELF):
            enter_blocking(lock_of(inner, sync, svc, name))


def test_nested_blocks_in_place_of_a_multilock_are_reentered(make):
    svc = make(sync.Service)
    book = svc.locked("accounts/{account}", timeout=0)(lambda account: account)
    with svc.lock("accounts/ada"), svc.lock("accounts/bob"):
        assert [book("ada"), book("bob")] == ["ada", "bob"]


@pytest.mark.asyncio
async def test_second_read_lock_behind_a_waiting_writer_warns(kv: Client, long_wait):
    async with RWLock(kv, "x").read_lock():
        writer = asyncio.create_task(enter(RWLock(kv, "x").write_lock()), context=contextvars.Context())
        await eventually(RWLock(kv, "x").waiters)
        with long_wait(ITSELF):
            await enter(RWLock(kv, "x").read_lock())
    await writer


@pytest.mark.asyncio
async def test_wait_between_a_task_and_its_thread_warns(make, store, long_wait):
    concurrency = pytest.importorskip("fastapi.concurrency")
    svc = make()

    def call_the_loop():
        with sync.Lock(store, "x"):
            svc.from_thread(enter(svc.lock("x")))

    async with svc:
        async with MultiLock(svc.client, ["x"]):
            with long_wait(STARTER):
                await asyncio.to_thread(enter_blocking, svc.lock("x"))
        with long_wait(STARTER):
            await asyncio.to_thread(call_the_loop)
        async with concurrency.contextmanager_in_threadpool(sync.Lock(store, "x")):
            with long_wait(ITSELF):
                await enter(svc.lock("x"))


def test_wait_in_a_loop_or_a_thread_that_a_blocking_holder_runs_warns(make, store, long_wait):
    svc = make()
    with sync.Lock(store, "x"), long_wait(ITSELF), asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(enter(svc.lock("x")))
    with svc.lock("y"), long_wait(STARTER), ThreadPoolExecutor(1) as pool:
        pool.submit(contextvars.copy_context().run, enter_blocking, svc.lock("y")).result()


@pytest.mark.asyncio
async def test_from_thread_works_in_another_loops_callback_which_has_no_lock_owner(make):
    results = []

    async def other_loop():
        asyncio.get_running_loop().call_soon(lambda: results.append(svc.from_thread(asyncio.sleep(0, "done"))))

    async with make() as svc:
        await asyncio.to_thread(asyncio.run, other_loop())
    assert results == ["done"]


@pytest.mark.asyncio
async def test_wait_for_another_holder_does_not_warn(kv: Client, long_wait):
    async with Lock(kv, "x", session=await recipes.Session(kv).open()) as released:
        pass
    deposed = Lock(kv, "x")
    await (await deposed.acquire()).session.close()
    async with AsyncExitStack() as stack, Lock(kv, "xy"), Semaphore(kv, "permits", 2):
        stack.push_async_callback(released.session.close)
        for create in (lambda: Lock(kv, "x"), lambda: Semaphore(kv, "permits", 2)):
            await asyncio.create_task(stack.enter_async_context(create()))
            with long_wait(None):
                await enter(create())


@pytest.mark.asyncio
async def test_task_that_was_started_before_the_acquisition_does_not_warn(kv: Client, long_wait):
    async with Lock(kv, "other"):
        earlier = contextvars.copy_context()
        async with Lock(kv, "x"):
            with long_wait(None):
                await asyncio.create_task(enter(Lock(kv, "x")), context=earlier)


@pytest.mark.asyncio
async def test_blocking_lock_of_another_task_on_the_loop_does_not_warn(kv: Client, store, long_wait):
    with sync.Lock(store, "x", timeout=0), long_wait(None):
        await asyncio.create_task(enter(Lock(kv, "x")))


def test_earlier_call_on_the_same_pooled_thread_does_not_warn(store, long_wait):
    lock = sync.Lock(store, "x")
    contextvars.Context().run(lock.acquire)
    with long_wait(None):
        contextvars.Context().run(enter_blocking, sync.Lock(store, "x"))
    lock.release()


def test_dispatcher_that_passes_its_permits_on_does_not_warn(store, long_wait):
    permits = [sync.Semaphore(store, "x", 2) for _ in range(3)]
    for permit in permits[:2]:
        permit.acquire()
    with long_wait(None):
        permits[2].acquire()
    for permit in permits[:2]:
        permit.release()


def test_wait_for_a_lock_that_the_caller_may_have_passed_on_warns_once(store, long_wait):
    for name, warning in (("orders/1", ACQUIRED), ("orders/2", None)):
        lock = sync.Lock(store, name)
        lock.acquire()
        with long_wait(warning, is_repeat=warning is None):
            sync.Lock(store, name).acquire()
        lock.release()


@pytest.mark.asyncio
async def test_wait_for_the_holder_that_started_the_task_warns_once_for_each_declaration(make, long_wait):
    svc = make()
    cases = [("locks/a/{n}", 1, STARTER), ("locks/a/{n}", 2, None), ("locks/b/{n}", 1, STARTER)]
    for index, (template, number, warning) in enumerate(cases):
        async with svc.lock(template, n=number):
            with long_wait(warning, is_repeat=index > 0):
                await asyncio.gather(enter(svc.lock(template, n=number)))


@pytest.mark.asyncio
async def test_follow_up_task_warns_only_once_it_is_overdue(make, monkeypatch, caplog):
    checks = []
    check = deadlocks.warn_if_waiting_for_itself

    def record(*args, **options):
        check(*args, **options)
        checks.append(STARTER in caplog.text)

    monkeypatch.setattr(deadlocks, "warn_if_waiting_for_itself", record)
    monkeypatch.setattr(deadlocks, "_warned", set())
    monkeypatch.setattr(deadlocks, "LONG_WAIT_SECONDS", 0)
    monkeypatch.setattr(deadlocks, "OVERDUE_SECONDS", 0)
    svc = make()
    async with svc.lock("x"):
        follow_up = asyncio.create_task(enter(svc.lock("x")))
        follow_up.add_done_callback({follow_up}.discard)
        await eventually(lambda: len(checks) == 2)
    await follow_up
    assert checks == [False, True]


@pytest.mark.asyncio
async def test_wait_that_ends_early_cancels_its_check(kv: Client, monkeypatch):
    monkeypatch.setattr(deadlocks, "LONG_WAIT_SECONDS", 600)
    loop, timers = asyncio.get_running_loop(), {}
    call_later = loop.call_later

    def note_timer(seconds, *arguments, **options):
        timers[seconds] = call_later(seconds, *arguments, **options)
        return timers[seconds]

    monkeypatch.setattr(loop, "call_later", note_timer)
    lock = Lock(kv, "x")
    async with lock:
        waiter = asyncio.create_task(lock.acquire())
        await eventually(lambda: 600 in timers)
    await waiter
    assert timers[600].cancelled()
    await lock.release()


@pytest.mark.asyncio
@pytest.mark.parametrize("holder", ["middleware", "dependency"])
async def test_request_that_locks_twice_warns_and_succeeds_with_one_lock(make, kv: Client, long_wait, holder):
    fastapi = pytest.importorskip("fastapi")
    svc = make()
    app = fastapi.FastAPI()

    async def hold():
        async with svc.lock("x"):
            yield

    async def work(locks_again: bool) -> int:
        if locks_again:
            await enter(svc.lock("x"))
        return len(await kv.range("x/", prefix=True))

    if holder == "middleware":
        app.get("/")(work)

        @app.middleware("http")
        async def lock_request(request, call_next):
            async with svc.lock("x"):
                return await call_next(request)

    else:

        @app.get("/", dependencies=[fastapi.Depends(hold)])
        async def export(locks_again: bool):
            async def body():
                yield str(await work(locks_again))

            return fastapi.responses.StreamingResponse(body())

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client:
        with long_wait("they deadlock; take the lock in only one of the two places"):
            await client.get("/?locks_again=true")
        assert (await client.get("/?locks_again=false")).text == "1"
