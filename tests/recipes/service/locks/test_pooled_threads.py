"""Locks in FastAPI's plain dependencies, which enter and exit on pooled threads."""

import asyncio
import contextvars
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from types import FunctionType
from typing import Annotated

import pytest

from recipes import AcquireTimeoutError, Service, sync
from recipes._core.blocking import pooled_caller
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

fastapi = pytest.importorskip("fastapi")
httpx = pytest.importorskip("httpx")
to_thread = pytest.importorskip("anyio.to_thread")


def with_statement(lock):
    with lock as held:
        yield held


def exit_stack(lock):
    with ExitStack() as stack:
        yield stack.enter_context(lock)


def acquire_and_release(lock):
    yield lock.acquire()
    lock.release()


def holding(lock, style=with_statement):
    def dependency():
        yield from style(lock)

    return Annotated[object, fastapi.Depends(dependency)]


async def get(app):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as web:
        return (await web.get("/")).json()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("shared", "style"),
    [
        ("semaphore", with_statement),
        ("semaphore", exit_stack),
        ("semaphore", acquire_and_release),
        ("reentrant", with_statement),
        ("blocking service", exit_stack),
        ("async service", with_statement),
    ],
)
async def test_each_request_holds_a_shared_object_separately(make, store, shared, style):
    lock = {
        "semaphore": sync.Semaphore(store, "exports", 3, ttl=60),
        "reentrant": sync.Lock(store, "exports", reentrant=True, ttl=60),
        "blocking service": make(sync.Service).lock("exports", limit=3),
        "async service": make(Service).lock("exports", limit=3),
    }[shared]
    app = fastapi.FastAPI()
    turns = asyncio.Semaphore(0)
    tokens = []

    @app.get("/")
    async def export(held: holding(lock, style)):
        tokens.append(held.fencing_token)
        await turns.acquire()
        return held.lost.is_set()

    requests = []
    limit = 1 if shared == "reentrant" else 3
    # Start the requests one by one, so that the pool reuses an idle thread.
    for _ in range(5):
        requests.append(asyncio.create_task(get(app)))
        await eventually(lambda: len(sync.Lock(store, "exports").waiters()) == len(requests) - 1)
        await eventually(lambda: len(tokens) == min(limit, len(requests)))
    for finished, request in enumerate(requests, 1):
        turns.release()
        assert await request is False
        # Wait for the next admission. Otherwise the last two requests could queue on `turns` in either order.
        admitted = min(limit + finished, len(requests))
        await eventually(lambda admitted=admitted: len(tokens) == admitted)
    assert len(set(tokens)) == 5


@pytest.mark.asyncio
@pytest.mark.parametrize("shared", ["recipe", "service"])
async def test_endpoint_reenters_the_lock_of_its_dependency(make, store, shared):
    lock = sync.Lock(store, "exports", reentrant=True) if shared == "recipe" else make().lock("exports")
    app = fastapi.FastAPI()

    @app.get("/")
    def export(outer: holding(lock)):
        with lock as inner:
            return inner == outer

    assert await get(app) is True


def locked_by_async_dependency(lock):
    async def dependency():
        async with lock:
            yield

    return fastapi.FastAPI(dependencies=[fastapi.Depends(dependency)])


@pytest.mark.asyncio
async def test_async_dependency_serves_more_waiting_requests_than_the_pool_has_threads(make):
    app = locked_by_async_dependency(make().lock("exports"))
    app.get("/")(lambda: "exported")
    # The limiter belongs to this test's event loop, so it need not be restored.
    to_thread.current_default_thread_limiter().total_tokens = 2
    assert await asyncio.gather(*(get(app) for _ in range(6))) == ["exported"] * 6


@pytest.mark.asyncio
async def test_async_dependency_holds_its_lock_until_a_download_is_cancelled(make, store):
    app = locked_by_async_dependency(make().lock("exports"))
    app.get("/")(lambda: fastapi.responses.StreamingResponse(itertools.repeat("row")))
    is_streaming = asyncio.Event()
    holders = []

    async def send(message):
        if message.get("body") and not is_streaming.is_set():
            holders.extend(store.range("exports/", prefix=True))
            is_streaming.set()

    async def receive():
        await is_streaming.wait()
        return {"type": "http.disconnect"}

    await app({"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}, receive, send)
    assert len(holders) == 1
    assert not store.range("exports/", prefix=True)


@pytest.mark.asyncio
async def test_task_does_not_reenter_the_lock_of_a_call_that_it_abandoned(store):
    lock = sync.Lock(store, "exports", reentrant=True, ttl=60)
    loop = asyncio.get_running_loop()
    may_end = threading.Event()
    has_ended = threading.Event()

    def export(limit):
        with lock:
            loop.call_soon_threadsafe(limit.reschedule, 0)
            may_end.wait()
        has_ended.set()

    try:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await to_thread.run_sync(export, limit, abandon_on_cancel=True)
        assert await to_thread.run_sync(lock.try_acquire) is None
    finally:
        may_end.set()
        await eventually(has_ended.is_set)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("name", "replacement"),
    [
        ("_worker_frame", lambda thread, frame: None),
        ("_FUTURE_VARIABLE", "renamed"),
        ("_FUTURE_VARIABLE", "func"),
        ("_awaiting_task", lambda call: None),
    ],
)
async def test_thread_owns_the_lock_with_a_warning_if_anyio_changes(store, monkeypatch, caplog, name, replacement):
    monkeypatch.setattr(pooled_caller, name, replacement)
    pooled_caller._warn_of_unknown_pool.cache_clear()
    lock = sync.Lock(store, "exports", reentrant=True)

    def export():
        with lock as outer, lock as inner:
            return inner == outer

    assert await to_thread.run_sync(export)
    assert caplog.text.count("this version of AnyIO") == 1


class NewerWorker(threading.Thread):
    """Runs one call in the way of AnyIO 4.17, whichever version is installed."""

    __module__ = "anyio.newer"

    def __init__(self, function):
        def release_limiter(future):
            pass

        self.future = asyncio.get_running_loop().create_future()
        self.future.add_done_callback(release_limiter)
        # The library recognizes a pool by the module of its frame, so the function gets the simulated pool's module
        # name.
        run_job = FunctionType(self._run_job.__code__, {"__name__": self.__module__})
        super().__init__(target=run_job, args=(self, function, self.future))
        self.start()

    def _run_job(self, function, future):
        future.get_loop().call_soon_threadsafe(future.set_result, function())


@pytest.mark.asyncio
async def test_task_that_waits_through_asyncio_wait_owns_its_call_until_it_stops_waiting():
    may_end = threading.Event()
    callers = []

    def function():
        callers.append(pooled_caller.pooled_caller(threading.current_thread()))
        may_end.wait()

    async def request():
        workers.append(NewerWorker(function))
        await asyncio.wait([workers[0].future])

    workers = []
    task = asyncio.create_task(request())
    try:
        await eventually(lambda: callers)
        assert callers[0].task() is task
        assert not callers[0].is_abandoned
        task.cancel()
        await asyncio.wait([task])
        assert callers[0].is_abandoned
    finally:
        may_end.set()
        await workers[0].future


@pytest.mark.asyncio
async def test_call_that_is_no_longer_awaited_has_no_task_and_causes_no_warning(caplog):
    pooled_caller._warn_of_unknown_pool.cache_clear()
    worker = NewerWorker(lambda: pooled_caller.pooled_caller(threading.current_thread()))
    await eventually(worker.future.done)
    assert worker.future.result() is None
    assert "this version of AnyIO" not in caplog.text


def test_unidentified_caller_of_another_pool_gets_the_remedy(store):
    def block(lock):
        return contextmanager(with_statement)(lock)

    def in_pool(function, *args):
        return pool.submit(contextvars.copy_context().run, function, *args).result()

    shared = sync.Lock(store, "exports", reentrant=True)
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        in_pool(stack.enter_context, block(shared))
        with pytest.raises(RuntimeError, match="create one object for each block"):
            in_pool(stack.enter_context, block(shared))
        with pytest.raises(AcquireTimeoutError):
            in_pool(stack.enter_context, block(sync.Lock(store, "exports", reentrant=True, timeout=0)))
