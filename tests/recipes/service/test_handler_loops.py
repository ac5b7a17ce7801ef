"""The drain period of a service's handlers, and the order of its stop."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from recipes import Client, Delivery, Fire, Job, Leadership, Lock, Queue, Service
from recipes._core.leases import session_source
from recipes._runtime.event_loops import background_cleanup
from recipes.client.cancellation import closing
from recipes.client.lease_clock import now
from recipes.client.transport import handover
from recipes.service import handler_loops
from tests.support.waiting import SECONDS_MAX, eventually, until

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return lambda **options: Service("shop", endpoints=endpoint, namespace=namespace, ttl=600, **options)


KINDS = ["task", "task with a timeout", "subscription", "batch", "cron", "leader"]


def declare(svc: Service, kind: str, work: Callable[[Any], object]) -> None:
    """Declare a plain handler that passes its job, delivery, cron run or leadership to ``work``."""

    def stuck(job: Job):
        work(job)

    def receive(message: str, delivery: Delivery):
        work(delivery)

    def receive_batch(messages: list[str], deliveries: list[Delivery]):
        work(deliveries[0])

    def tick(run: Fire):
        work(run)

    def lead(leadership: Leadership):
        work(leadership)

    if kind == "leader":
        svc.leader("stuck")(lead)
    elif kind == "subscription":
        svc.subscribe("events", retry_delay=0)(receive)
    elif kind == "batch":
        svc.subscribe("events", retry_delay=0, batch=10)(receive_batch)
    elif kind == "cron":
        svc.cron(1, overlap="wait", late=600)(tick)
    else:
        svc.task(timeout=None if kind == "task" else 3600, retry_delay=0)(stuck)


async def start_work(svc: Service) -> None:
    await svc.start()
    await Queue(svc.client, "shop.stuck").put({})
    await svc.publish("events", "hello")


async def leased_keys(kv: Client) -> list[str]:
    return [item.key for item in await kv.range("", prefix=True) if item.lease_id]


@pytest.mark.parametrize("ending", ["deadline", "cancellation"])
@pytest.mark.parametrize("kind", KINDS)
async def test_abandoned_thread_is_told_and_keeps_only_its_own_right_until_it_returns(
    make, kv: Client, kind, ending, caplog, monkeypatch
):
    monkeypatch.setattr(handover, "DRAIN_WAIT_SECONDS", 0)
    holds, successors, unstuck = [], [], threading.Event()

    def work(held):
        holds.append(held)
        unstuck.wait()

    first, second = make(drain=0 if ending == "deadline" else 3600), make(drain=3600)
    declare(first, kind, work)
    declare(second, kind, successors.append)

    async def has_one_key():
        return len(await leased_keys(kv)) == 1

    try:
        await start_work(first)
        await eventually(lambda: holds)
        stopping = asyncio.create_task(first.stop())
        if ending == "cancellation":
            await eventually(lambda: not first._runtime.is_claiming)
            stopping.cancel()
        await eventually(lambda: stopping.done() and first._runtime.loop is None)
        await eventually(has_one_key)
        assert kind == "cron" or holds[0].lost.is_set()
        assert await kv.txn(when=[holds[0].guard()])
        assert "abandoning" in caplog.text
        await second.start()
        unstuck.set()
        await eventually(lambda: successors)
    finally:
        unstuck.set()
        await first.stop()
        await second.stop()


@pytest.mark.parametrize(
    ("kind", "ending"), [*((kind, "return") for kind in ("task", "subscription", "cron", "leader")), ("task", "ttl")]
)
async def test_drained_service_that_is_not_stopped_hands_over_an_abandoned_right(make, kv, kind, ending, monkeypatch):
    svc, holds, unstuck = make(drain=0), [], threading.Event()

    def work(held):
        holds.append(held)
        unstuck.wait()

    async def is_handed_over():
        return not await kv.txn(when=[holds[0].guard()])

    declare(svc, kind, work)
    try:
        await start_work(svc)
        await eventually(lambda: holds)
        await svc._runtime.finish()
        await asyncio.gather(*svc._runtime.host.shared_session._closing)
        assert not await is_handed_over()
        if ending == "return":
            unstuck.set()
        else:
            monkeypatch.setattr(session_source, "now", lambda: now() + 600)
        await eventually(is_handed_over)
    finally:
        unstuck.set()
        await svc.stop()


@pytest.mark.parametrize("kind", ["task", "subscription", "leader"])
async def test_stop_hands_over_the_right_of_an_abandoned_thread_that_returns_when_told(make, kv, kind, monkeypatch):
    monkeypatch.setattr(handover, "DRAIN_WAIT_SECONDS", SECONDS_MAX)
    svc, holds = make(drain=0), []

    def work(held):
        holds.append(held)
        until(held.lost.is_set)

    declare(svc, kind, work)
    try:
        await start_work(svc)
        await eventually(lambda: holds)
    finally:
        await svc.stop()
    assert await leased_keys(kv) == []


async def test_abandoned_thread_keeps_a_lock_on_its_jobs_session_and_its_lease_is_not_renewed(make, kv, monkeypatch):
    monkeypatch.setattr(handover, "DRAIN_WAIT_SECONDS", 0)
    svc, holds, unstuck = make(drain=0), [], threading.Event()

    def work(job: Job):
        holds.append(svc.from_thread(Lock(svc.client, "x", session=job.session._target).acquire()))
        unstuck.wait()

    try:
        async with svc:
            await svc.task(work).enqueue()
            await eventually(lambda: holds)
            lease = holds[0].session.lease
        assert holds[0].lost.is_set()
        assert [key.partition("/")[0] for key in await leased_keys(kv)] == ["queues", "x"]
        assert not await lease._hub().give_up(lease.lease_id)
    finally:
        unstuck.set()
        await kv.revoke_lease(lease.lease_id)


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
