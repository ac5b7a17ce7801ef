"""The life of an attempt in a service: its stop signal, its slot, its count and what it leaves behind."""

from __future__ import annotations

import asyncio
import gc
import threading
import weakref

import pytest

from recipes import Job, Lock, Queue, Service, Topic, sync
from recipes._core.blocking import threads
from recipes._core.handlers import attempt, prefetch_policy
from tests.recipes.leases import revoke_all
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture
def endpoint(node):
    return node.endpoint


@pytest.fixture
def new_service(kv, endpoint, namespace):
    yield lambda kind=Service, **options: kind("shop", endpoints=endpoint, namespace=namespace, **options)
    revoke_all(endpoint)


async def start(svc):
    await (svc.start() if isinstance(svc, Service) else asyncio.to_thread(svc.start))


async def stop(svc):
    await (svc.stop() if isinstance(svc, Service) else asyncio.to_thread(svc.stop))


async def waiters(kv, lock):
    return len(await kv.range(f"{lock}/", prefix=True)) - 1


@pytest.mark.parametrize("kind", [Service, sync.Service], ids=["async service", "blocking service"])
@pytest.mark.parametrize("reason", ["timeout", "cancel", "drain"])
async def test_plain_function_never_begins_after_a_stop_while_it_waits_for_its_lock(kv, new_service, kind, reason):
    svc, calls = new_service(kind, drain=0), []
    queue = Queue(kv, "charge")

    @svc.task(name="charge", max_tries=1, timeout=0.2 if reason == "timeout" else None)
    @svc.locked("orders")
    def charge() -> None:
        calls.append("charged")

    @svc.around
    def note_end(call):
        try:
            yield
        finally:
            calls.append("ended")

    async with Lock(kv, "orders"):
        job_id = await (charge.enqueue() if kind is Service else asyncio.to_thread(charge.enqueue))
        await start(svc)
        if reason != "timeout":
            await eventually(lambda: waiters(kv, "orders"))
        if reason == "cancel":
            await (charge.cancel(job_id) if kind is Service else asyncio.to_thread(charge.cancel, job_id))
        if reason == "drain":
            await stop(svc)
        await eventually(lambda: calls)
        await stop(svc)
    assert calls == ["ended"]
    stats = await queue.stats()
    assert (stats.ready, stats.dead) == {"timeout": (0, 1), "cancel": (0, 0), "drain": (1, 0)}[reason]


@pytest.mark.parametrize("timeout", [None, 3600])
async def test_cancelled_plain_function_keeps_its_slot_until_it_returns(kv, new_service, timeout):
    svc, jobs, may_return = new_service(), [], threading.Event()

    @svc.task(timeout=timeout)
    def render(job: Job) -> None:
        jobs.append(job)
        assert may_return.wait(SECONDS_MAX)

    first = await render.enqueue()
    await render.enqueue()
    async with svc:
        await eventually(lambda: jobs)
        await render.cancel(first)
        await eventually(jobs[0].lost.is_set)
        # These reads take more round trips than a claim does, so a wrong claim would show up.
        for _ in range(5):
            assert (await render.stats()).queued == 1
        may_return.set()
        await eventually(lambda: len(jobs) == 2)
        assert not svc._runtime.deadline._callbacks, "they would accumulate for the life of the service"


@pytest.mark.parametrize("is_async", [True, False], ids=["async", "plain"])
@pytest.mark.parametrize("kind", ["task", "subscription"])
async def test_attempt_that_outlasts_the_drain_is_counted(kv, new_service, kind, is_async):
    svc, began, may_return = new_service(drain=0), threading.Event(), threading.Event()

    async def on_loop(order: int) -> None:
        began.set()
        await asyncio.Event().wait()

    def on_thread(order: int) -> None:
        began.set()
        assert may_return.wait(SECONDS_MAX)

    function = on_loop if is_async else on_thread
    if kind == "task":
        await svc.task(name="pay", max_tries=1)(function).enqueue(7)
        letters = Queue(kv, "pay").dead_letters
    else:
        svc.subscribe("pay", max_tries=1)(function)
        await svc.publish("pay", "7")
        letters = Topic(kv, "pay").consume("shop").dead_letters
    async with svc:
        await eventually(began.is_set)
    may_return.set()
    (letter,) = await letters()
    assert (letter.tries, letter.error) == (1, "the attempt was stopped: the drain period ended")


async def test_attempt_fails_and_frees_its_slot_if_no_thread_can_be_started(new_service, monkeypatch):
    svc, errors, run_on_thread = new_service(), [], threads.run_on_thread

    def fail_once(*_):
        monkeypatch.setattr(threads, "run_on_thread", run_on_thread)
        raise RuntimeError("can't start new thread")

    @svc.task(retry_delay=0)
    def render(job: Job) -> None:
        errors.append(job.item.error)

    await render.enqueue()
    monkeypatch.setattr(threads, "run_on_thread", fail_once)
    async with svc:
        await eventually(lambda: errors)
    assert errors == ["RuntimeError: can't start new thread"]


class Rows:
    """A handler's local variable."""


@pytest.mark.parametrize("is_async", [True, False], ids=["async", "plain"])
@pytest.mark.parametrize("outcome", ["returns", "raises"])
async def test_attempt_frees_its_frames_without_the_garbage_collector(new_service, monkeypatch, is_async, outcome):
    # Disable the logger, because pytest keeps log records, whose tracebacks refer to the frames.
    monkeypatch.setattr(attempt.logger, "disabled", True)
    svc, references = new_service(), []

    def on_thread(job: Job) -> None:
        rows = Rows()
        references.extend([weakref.ref(rows), weakref.ref(job)])
        if outcome == "raises":
            raise ValueError("invalid row")

    async def on_loop(job: Job) -> None:
        on_thread(job)

    await svc.task(max_tries=1)(on_loop if is_async else on_thread).enqueue()
    gc.disable()
    try:
        async with svc:
            await eventually(lambda: references and references[0]() is None)
    finally:
        gc.enable()


async def test_thread_takes_prefetched_jobs_in_order_and_stops_at_a_failure(kv, new_service, monkeypatch):
    for name in ("WORK_SECONDS", "SLOW_SECONDS", "HOLD_SECONDS"):
        monkeypatch.setattr(prefetch_policy, name, 3600)
    svc, calls = new_service(), []

    @svc.task(retry_delay=3600, timeout=3600)
    def index(number: int) -> None:
        calls.append(number)
        if number % 70 == 69:
            raise ValueError(number)

    for number in range(200):
        await index.enqueue(number)

    async def only_retries_are_left():
        stats = await index.stats()
        return (stats.queued, stats.running, stats.delayed) == (0, 0, 2)

    async with svc:
        await eventually(only_retries_are_left)
    assert calls == list(range(200))
