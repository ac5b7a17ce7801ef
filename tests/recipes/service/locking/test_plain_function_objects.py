"""The job, lock or leadership of a plain function on an async service: its annotation decides whether it blocks."""

from __future__ import annotations

import asyncio
import copy
import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

from recipes import Client, HeldLock, Job, Leadership, Put, sync
from recipes.client.event_loops.background import background_loop
from recipes.service.handlers import dual_view
from recipes.service.handlers.dual_view import DualView
from recipes.service.handlers.handler_signature import HandlerSignature
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from recipes import Job as AsyncJob
    from recipes.sync import Job as BlockingJob

WARNING = "has an async type; import that type from recipes.sync"


def on_loop(work):
    return asyncio.run_coroutine_threadsafe(work, background_loop()).result()


@pytest.mark.asyncio
async def test_blocking_annotation_gives_plain_results_without_a_warning(make, store, caplog):
    svc = make()
    seen = {}

    @svc.task
    def ship(job: sync.Job):
        seen["job"] = isinstance(job, sync.Job), type(job.ack(then=[Put("shipped", "1")]))

    @svc.task
    def refuse(job: sync.Job):
        seen["rejected"] = job.reject("invalid")

    @svc.leader("planner")
    def plan(leadership: sync.Leadership):
        seen["timed"] = leadership.revoked.wait(0)
        seen["untimed"] = leadership.revoked.wait()

    @svc.locked("report")
    def report(held: sync.HeldLock):
        async def in_async_code():
            return held.lost.wait(0)

        return isinstance(held, sync.HeldLock), asyncio.run(in_async_code())

    async with svc:
        await ship.enqueue()
        await refuse.enqueue()
        await eventually(lambda: len(seen) == 3)
        assert seen == {"job": (True, int), "rejected": None, "timed": False}
        assert seen["rejected"] is None
        assert await asyncio.to_thread(report) == (True, False)
    assert seen["untimed"] is True
    assert store.get("shipped")
    assert WARNING not in caplog.text


@pytest.mark.asyncio
async def test_boolean_result_is_json_with_the_annotation_that_the_warning_advises(make, caplog):
    svc = make()
    results = {}

    @svc.leader("warned")
    def warned(leadership: Leadership):
        results.setdefault("warned", json.dumps(bool(leadership.resign())))

    @svc.leader("advised")
    def advised(leadership: sync.Leadership):
        results.setdefault("advised", json.dumps(leadership.resign()))

    async with svc:
        await eventually(lambda: len(results) == 2)
    assert results == {"warned": "true", "advised": "true"}
    assert caplog.text.count(WARNING) == 1


@pytest.mark.asyncio
async def test_job_with_a_blocking_annotation_is_a_context_manager(make):
    svc = make()
    entered = []

    @svc.task(max_tries=1)
    def ship(job: sync.Job):
        with job as inner:
            entered.append(inner is job)
        entered.append("left")

    async with svc:
        await ship.enqueue()
        await eventually(lambda: len(entered) == 2)
    stats = await ship.stats()
    assert entered == [True, "left"]
    assert (stats.queued, stats.delayed, stats.dead) == (0, 0, 0)


def test_annotation_that_only_a_type_checker_imports_decides_too():
    def blocking(job: BlockingJob | None): ...

    def dual(job: AsyncJob): ...

    assert [HandlerSignature(one, "task").wants_blocking_context for one in (blocking, dual)] == [True, False]


def ack_directly(svc, job, then):
    revision = job.ack(then=then)
    assert json.dumps(revision) == f"{revision}" == str(revision + 0)


def ack_through_from_thread(svc, job, then):
    assert type(svc.from_thread(job.ack(then=then))) is int


def ack_through_a_helper_with_a_timeout(svc, job, then):
    def bounded(work):
        return svc.from_thread(asyncio.wait_for(work, 30))

    assert bounded(job.ack(then=then)) > 0


def ack_as_a_task_of_another_loop(svc, job, then):
    assert on_loop(job.ack(then=then)) > 0


def ack_from_plain_code_beside_another_loop(svc, job, then):
    async def library():
        job.ack(then=then)

    asyncio.run(library())


def ack_awaited_on_another_loop(svc, job, then):
    async def main():
        assert await job.ack(then=then) > 0

    asyncio.run(main())


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "form",
    [
        ack_directly,
        ack_through_from_thread,
        ack_through_a_helper_with_a_timeout,
        ack_as_a_task_of_another_loop,
        ack_from_plain_code_beside_another_loop,
        ack_awaited_on_another_loop,
    ],
)
async def test_async_annotation_accepts_every_form_of_ack_and_warns_once(make, kv: Client, caplog, form):
    svc = make()
    finished = []

    @svc.task(max_tries=1)
    def ship(job: Job, key: str):
        form(svc, job, [Put(key, "1")])
        finished.append(isinstance(job, Job))

    async with svc:
        await ship.enqueue("shipped/a")
        await ship.enqueue("shipped/b")
        await eventually(lambda: finished == [True, True])
    assert len(await kv.range("shipped/", prefix=True)) == 2
    assert caplog.text.count(WARNING) == 1


@pytest.mark.asyncio
async def test_leader_adds_a_timeout_to_wait_through_a_helper(make):
    svc = make()
    plans = []

    def pause(method):
        with suppress(TimeoutError):
            svc.from_thread(asyncio.wait_for(method(), 0.001))

    @svc.leader("planner")
    def plan(leadership: Leadership):
        while len(plans) < 3:
            plans.append(leadership.fencing_token)
            pause(leadership.revoked.wait)

    async with svc:
        await eventually(lambda: len(plans) == 3)
    assert len(set(plans)) == 1


def wait_as_a_statement(event):
    event.wait()


def wait_in_a_condition(event):
    assert event.wait()


def wait_on_another_thread(event):
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(event.wait).result() is True


def wait_as_a_coroutine(event):
    assert on_loop(event.wait()) is True


def wait_with_a_timeout_beside_another_loop(event):
    async def library():
        assert not event.wait(0)
        event.wait(30)

    asyncio.run(library())


@pytest.mark.parametrize(
    "form",
    [
        wait_as_a_statement,
        wait_in_a_condition,
        wait_on_another_thread,
        wait_as_a_coroutine,
        wait_with_a_timeout_beside_another_loop,
    ],
)
def test_every_form_of_wait_returns_only_once_the_event_is_set(form):
    class SetByWaiting(asyncio.Event):
        async def wait(self):
            await asyncio.sleep(0.001)
            self.set()

    event = SetByWaiting()
    form(DualView(event, background_loop()))
    assert event.is_set()


def test_locked_function_that_returns_a_wait_blocks_while_it_holds_the_lock(make, store):
    @make().locked("report")
    def report(held: HeldLock):
        store.delete(held.key)
        results.append(held.lost.wait())
        return results[0]

    results = []
    with pytest.raises(sync.SessionLostError):
        report()
    assert results[0]._is_set is True


def test_interrupt_of_a_wait_statement_is_not_swallowed(monkeypatch):
    def interrupted(work, loop):
        work.close()
        raise KeyboardInterrupt

    def lead():
        DualView(asyncio.Event(), background_loop()).wait()
        steps.append("continued")

    monkeypatch.setattr(dual_view, "run_blocking", interrupted)
    steps = []
    with pytest.raises(KeyboardInterrupt):
        lead()
    assert steps == []
    assert sys.getprofile() is None


def test_wait_that_is_dropped_on_another_thread_does_not_block_it():
    waits = [DualView(asyncio.Event(), background_loop()).wait()]
    other = threading.Thread(target=waits.clear, daemon=True)
    other.start()
    other.join(30)
    assert not other.is_alive()


def test_wait_in_a_task_that_is_cancelled_before_it_starts_does_not_block_that_loop():
    async def give_up():
        waiting = asyncio.create_task(asyncio.wait_for(event.wait(), 600))
        waiting.cancel()
        await asyncio.wait({waiting})

    event = DualView(asyncio.Event(), background_loop())
    other = threading.Thread(target=asyncio.run, args=[give_up()], daemon=True)
    other.start()
    other.join(30)
    assert not other.is_alive()


@pytest.mark.parametrize("value", [None, True, False, 7])
def test_result_behaves_as_its_value_and_as_a_coroutine(value):
    class Target:
        async def method(self):
            return value

    result = DualView(Target(), background_loop()).method()
    assert (result, bool(result), repr(result), f"{result}") == (value, bool(value), repr(value), f"{value}")
    assert copy.deepcopy(result) is value
    assert on_loop(result) is value
