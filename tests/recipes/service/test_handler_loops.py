"""The drain period of a service's handlers, and the order of its stop."""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import suppress

import pytest

from recipes import Client, Job, Leadership, Queue, Service
from recipes.client.cancellation import closing
from recipes.client.event_loops import background_cleanup
from recipes.service import handler_loops
from tests.support.interceptor import intercept
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return lambda **options: Service("shop", endpoints=endpoint, namespace=namespace, ttl=600, **options)


@pytest.mark.parametrize("ending", ["deadline", "cancellation"])
@pytest.mark.parametrize("kind", ["task", "task with a timeout", "subscription", "cron", "leader"])
async def test_service_stop_abandons_a_stuck_thread_and_another_instance_takes_over(make, kind, ending, caplog):
    calls, unstuck = [], threading.Event()

    def instance(drain):
        svc = make(drain=drain)

        def stuck():
            calls.append(svc)
            unstuck.wait()

        def lead(leadership: Leadership):
            stuck()

        def receive(message: str):
            stuck()

        if kind == "leader":
            svc.leader("stuck")(lead)
        elif kind == "subscription":
            svc.subscribe("events", retry_delay=0)(receive)
        elif kind == "cron":
            svc.cron(1, overlap="wait", late=600)(stuck)
        else:
            svc.task(timeout=None if kind == "task" else 3600, retry_delay=0)(stuck)
        return svc

    first, second = instance(0 if ending == "deadline" else 3600), instance(3600)
    try:
        await first.start()
        await Queue(first.client, "shop.stuck").put({})
        await first.publish("events", "hello")
        await eventually(lambda: calls)
        stopping = asyncio.create_task(first.stop())
        if ending == "cancellation":
            await eventually(lambda: not first._runtime.is_claiming)
            stopping.cancel()
        await eventually(lambda: stopping.done() and first._runtime.loop is None)
        await eventually(lambda: "abandoning" in caplog.text)
        await second.start()
        await eventually(lambda: second in calls)
    finally:
        unstuck.set()
        await first.stop()
        await second.stop()


@pytest.mark.parametrize("kind", ["task", "leader"])
async def test_abandoned_thread_is_told_before_its_right_is_released(make, kv: Client, monkeypatch, kind):
    svc, holds, unstuck = make(drain=0), [], threading.Event()
    told = []

    def work(job: Job):
        holds.append(job)
        unstuck.wait()

    def lead(leadership: Leadership):
        work(leadership)

    async def record(request):
        if holds[0].key.encode() in request.message:
            told.append(holds[0].lost.is_set())
        return await request.send()

    if kind == "task":
        await svc.task(work).enqueue()
    else:
        svc.leader("stuck")(lead)
    try:
        async with svc:
            await eventually(lambda: holds)
            intercept(monkeypatch, None, record)
    finally:
        unstuck.set()
    assert told[-1]


async def test_service_stop_abandons_a_handler_that_ignores_cancellation(make, monkeypatch, caplog):
    monkeypatch.setattr(handler_loops, "UNWIND_SECONDS", 0)
    monkeypatch.setattr(handler_loops, "CANCEL_ROUND_SECONDS", 0)
    svc, leading, released = make(drain=0), asyncio.Event(), asyncio.Event()

    @svc.leader("stubborn")
    async def lead():
        leading.set()
        while not released.is_set():
            with suppress(asyncio.CancelledError):
                await released.wait()

    try:
        async with svc:
            await leading.wait()
        assert "ignores cancellation; stopping without it" in caplog.text
    finally:
        released.set()


async def test_drained_service_claims_no_work_and_is_recorded_as_draining(make, kv: Client):
    svc, ran = make(), []
    task = svc.task(name="mail")(lambda: ran.append(True))

    async def states():
        return [item.json()["state"] for item in await kv.range("services.processes/", prefix=True)]

    async def is_draining():
        return await states() == ["draining"]

    async with svc:
        await eventually(states)
        await svc.drain()
        await task.enqueue()
        await eventually(is_draining)
    assert not ran
    assert (await Queue(kv, "mail").stats()).ready == 1
    assert not await states()


async def test_service_serve_does_not_return_before_the_task_that_called_stop_resumes(make):
    svc, leading = make(), asyncio.Event()

    @svc.leader("janitor")
    async def lead():
        leading.set()

    async def stop():
        await leading.wait()
        await svc.stop()

    stopping = asyncio.create_task(stop())
    await svc.serve()
    assert stopping.done(), "its caller is not cut off by the end of the program"


async def test_service_session_outlasts_the_slow_cleanup_of_a_cancelled_handler(make, kv: Client, monkeypatch, caplog):
    monkeypatch.setattr(background_cleanup, "CLOSE_SECONDS_MAX", 0)
    caplog.set_level(logging.INFO, "recipes")
    svc, leading, seen = make(), asyncio.Event(), []

    async def clean_up():
        await eventually(lambda: len(svc.client._core.unfinished))
        await eventually(lambda: svc._runtime._run.loops.drain().done())
        for _ in range(5):
            seen.append(len(await svc.client.range("services.processes/", prefix=True)))

    @svc.leader("janitor")
    async def lead():
        leading.set()
        try:
            await asyncio.Future()
        finally:
            await closing(svc.client, clean_up())

    async with svc:
        await leading.wait()
        await eventually(lambda: kv.range("services.processes/", prefix=True))
    assert seen == [1] * 5
    assert "the client was closed" not in caplog.text
