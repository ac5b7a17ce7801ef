"""``svc.health()`` and ``svc.workers()``."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict, replace

import pytest

from recipes import Health, Service
from recipes.jobs.schedules.scheduler import Scheduler
from recipes.pubsub.subscriber import Subscriber
from recipes.service import supervisor
from recipes.testing import FaultProxy
from tests.recipes.unreliable import lose_response
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio

STOPPED = Health(ok=False, started=False, handlers_running=False, session_alive=False, draining=False, failing=())
HEALTHY = Health(ok=True, started=True, handlers_running=True, session_alive=True, draining=False, failing=())


async def invalidate(key: str) -> None: ...


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")

    def make(**options) -> Service:
        svc = Service("shop", **{"endpoints": endpoint, "namespace": namespace, "ttl": 600, **options})
        svc.task(name="mail")(lambda: None)
        return svc

    return make


async def test_service_health_reflects_start_drain_and_stop(make):
    svc = make()
    assert svc.health() == STOPPED
    assert not svc.health()
    async with svc:
        await eventually(svc.health)
        assert await asyncio.to_thread(svc.health) == HEALTHY
        assert json.loads(json.dumps(asdict(svc.health())))["ok"] is True
        await svc.drain()
        assert svc.health() == replace(HEALTHY, ok=False, handlers_running=False, draining=True)
    assert svc.health() == STOPPED


async def test_service_without_workers_is_healthy_without_a_session(make):
    async with make(workers=False) as svc:
        assert svc.health() == replace(STOPPED, ok=True, started=True)


@pytest.mark.slow
async def test_service_health_reports_an_outage_and_the_recovery(node, namespace):
    async with FaultProxy(node.endpoint) as proxy:
        svc = Service("shop", endpoints=proxy.endpoint, namespace=namespace, ttl=2)
        svc.task(name="mail")(lambda: None)
        async with svc:
            await eventually(svc.health)
            proxy.cut()
            await eventually(lambda: svc.health() == replace(HEALTHY, ok=False, session_alive=False))
            proxy.restore()
            await eventually(svc.health)


async def test_service_health_names_a_failing_handler_loop_until_it_recovers(make, monkeypatch):
    monkeypatch.setattr(supervisor, "RECOVERY_SECONDS", 0)
    svc, errors = make(), [OSError("denied")]
    (mail,) = svc._runtime.declarations

    async def run() -> None:
        if errors:
            raise errors[0]
        await asyncio.Future()

    svc._runtime.declare(replace(mail, name="broken", run=run))
    async with svc:
        failing = replace(HEALTHY, ok=False, handlers_running=False, failing=("task 'broken'",))
        await eventually(lambda: svc.health() == failing)
        errors.clear()
        await eventually(lambda: svc.health() == HEALTHY)


@pytest.mark.parametrize(
    ("workers", "broken", "method", "name"),
    [
        (False, Subscriber, "next", "broadcast subscription to 'cache' by invalidate"),
        (True, Subscriber, "next", "broadcast subscription to 'cache' by invalidate"),
        (True, Scheduler, "run", "scheduler"),
    ],
)
async def test_service_health_names_a_failing_broadcast_subscription_or_scheduler_until_it_recovers(
    make, monkeypatch, workers, broken, method, name
):
    monkeypatch.setattr(supervisor, "RECOVERY_SECONDS", 0)
    svc = make(workers=workers)
    svc.subscribe("cache", broadcast=True)(invalidate)

    async def fail(_: object) -> None:
        raise OSError("denied")

    with monkeypatch.context() as outage:
        outage.setattr(broken, method, fail)
        async with svc:
            await eventually(lambda: (now := svc.health()).failing == (name,) and not now.ok)
            outage.undo()
            await eventually(svc.health)


async def test_service_worker_listing_shows_broadcast_handlers_as_belonging_to_no_worker_pool(make):
    svc = make(pools=["imports"])
    svc.task(name="load", pool="imports")(lambda: None)
    svc.subscribe("cache", broadcast=True)(invalidate)

    async def lists(*handlers: tuple[str, str, str]) -> bool:
        listed = [[(one.kind, one.name, one.pool) for one in worker.handlers] for worker in await svc.workers()]
        return listed == [list(handlers)]

    async with svc:
        await eventually(lambda: lists(("broadcast", "cache", ""), ("task", "load", "imports")))
        svc.subscribe("late", broadcast=True)(invalidate)
        await eventually(
            lambda: lists(("broadcast", "cache", ""), ("broadcast", "late", ""), ("task", "load", "imports"))
        )
        assert [worker.pools for worker in await svc.workers()] == [("imports",)]


async def test_service_worker_is_listed_once_despite_a_lost_response(make, monkeypatch):
    lost = lose_response(monkeypatch, b'"kind":"task"', lambda deliver: deliver())
    observer = make()
    async with make():
        await eventually(lambda: lost)
        await eventually(observer.workers)
        (worker,) = await observer.workers()
        assert [handler.name for handler in worker.handlers] == ["mail"]
