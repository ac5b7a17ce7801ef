"""The job, lock or leadership of a plain function on an async service: its methods block."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from recipes import Job, Put, sync
from recipes.service.handlers.handler_signature import HandlerSignature
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from recipes import Job as AsyncJob
    from recipes.sync import Job as BlockingJob


@pytest.mark.asyncio
async def test_blocking_annotation_gives_plain_results(make, store):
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

    def asynchronous(job: AsyncJob): ...

    assert [HandlerSignature(one, "task").wants_blocking_context for one in (blocking, asynchronous)] == [True, False]


@pytest.mark.asyncio
async def test_methods_block_with_an_async_annotation_too(make, store):
    svc = make()
    seen = []

    @svc.task
    def ship(job: Job):
        seen.append((isinstance(job, Job), type(job.ack(then=[Put("shipped", "1")]))))

    async with svc:
        await ship.enqueue()
        await eventually(lambda: seen)
    assert seen == [(True, int)]
    assert store.get("shipped")
