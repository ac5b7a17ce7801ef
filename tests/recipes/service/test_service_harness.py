"""The ``kv_service`` fixture, used as an application's tests use it."""

from __future__ import annotations

import asyncio
import socket
from datetime import UTC, datetime, timedelta

import pytest

from recipes import Fire, Job, Put, Service, sync
from recipes.testing.plugin import kv_env, kv_service

pytestmark = pytest.mark.slow

__all__ = ["kv_env", "kv_service"]


@pytest.mark.asyncio
async def test_service_test_harness_runs_jobs_only_on_request_and_skips_delays_and_backoff(kv_service):
    svc, log = Service("shop", namespace="test/"), []

    @svc.task(retry_delay=600)
    async def ship(job: Job, order: int):
        log.append((order, job.tries))
        if (order, job.tries) == (1, 1):
            raise OSError("the printer is jammed")
        await svc.publish("shipped", [order], key="all")

    @svc.subscribe("shipped", retry_delay=300, replay=False)
    async def notify(orders: list[int]):
        log.append(orders)
        if log.count([2]) == 1:
            raise OSError("the mail server is down")
        if orders == [3]:
            await ship.enqueue(4)

    harness = kv_service(svc)
    async with svc:
        await ship.options(delay=86400).enqueue(3)
        await ship.enqueue(1)
        await ship.options(delay=60).enqueue(2)
        assert not svc._runtime.is_claiming
        await harness.arun_until_idle()
        assert log == [(1, 1), (2, 1), [2], [2], (1, 2), [1], (3, 1), [3], (4, 1), [4]]
        log.clear()
        await harness.arun_until_idle()
        assert log == []
        with pytest.raises(RuntimeError, match=r"await arun_until_idle\(\)"):
            harness.run_until_idle()


def test_service_test_harness_raises_on_dead_letters_unless_they_are_allowed(kv_service):
    svc, compensated = sync.Service("billing"), []

    @svc.task(max_tries=3, on_dead_letter=lambda letter: compensated.append(letter.json()))
    def charge(cents: int):
        raise ConnectionError("the bank is down")

    @svc.subscribe("orders", on_dead_letter=lambda letter: compensated.append(letter.message.text))
    def bill(order: int): ...

    harness = kv_service(svc)
    # The kv_service fixture stops the service after the test.
    svc.start()
    charge.enqueue(5)
    with pytest.raises(AssertionError, match="the bank is down"):
        harness.run_until_idle()
    svc.publish("orders", "not a number")
    harness.run_until_idle(allow_dead_letters=True)
    assert [letter.tries for letter in harness.dead_letters()] == [3, 1]
    assert compensated == [{"cents": 5}, "not a number"]


def test_service_test_harness_raises_for_a_job_with_wrong_arguments_instead_of_postponing_it(kv_service):
    svc = sync.Service("shop")
    svc.task(name="receipts")(lambda order: None)
    harness = kv_service(svc)
    with svc:
        sync.Queue(svc.client, "receipts").put({"language": "de"})
        with pytest.raises(AssertionError, match="language: no such parameter"):
            harness.run_until_idle()


def test_service_test_harness_times_out_waiting_for_idle_if_a_task_keeps_enqueuing_itself(kv_service):
    svc = sync.Service("poller")

    @svc.task
    def poll():
        poll.options(delay=60).enqueue()

    harness = kv_service(svc)
    with svc:
        poll.enqueue()
        with pytest.raises(TimeoutError, match="work is left"):
            harness.run_until_idle(timeout=0.2)


def test_service_test_harness_triggers_a_cron_job_on_demand_and_propagates_its_error(kv_service):
    svc = sync.Service("billing")

    @svc.cron("0 3 * * *")
    def report(fire: sync.Fire):
        if not svc.client.txn(when=[fire.guard()], then=[Put("report", f"{fire.time:%F}")]) or fire.time.year > 2000:
            raise LookupError("no data")

    harness = kv_service(svc)
    with pytest.raises(RuntimeError, match="not running"):
        harness.fire(report)
    with svc:
        harness.fire(report, at=datetime(1999, 12, 31, tzinfo=UTC))
        assert svc.client.get("report").text == "1999-12-31"
        with pytest.raises(LookupError):
            harness.fire(report)
        with pytest.raises(ValueError, match="not a cron job"):
            harness.fire(print)
        with pytest.raises(RuntimeError, match="already running"):
            kv_service(svc)


@pytest.mark.asyncio
async def test_service_test_harness_runs_handlers_in_the_background_when_workers_are_enabled(kv_service):
    svc, done = Service("orders", workers=False), asyncio.Queue()

    @svc.task
    async def ship(order: int):
        done.put_nowait(order)

    harness = kv_service(svc, workers=True)
    async with svc:
        await ship.enqueue(1)
        assert await done.get() == 1
        await ship.options(delay=3600).enqueue(2)
        await harness.arun_until_idle()
        assert done.get_nowait() == 2


@pytest.fixture(scope="module")
def application():
    """A module-level service with a web application, and the socket that it takes for its cluster and its own port."""
    fastapi = pytest.importorskip("fastapi")
    with socket.create_server(("127.0.0.1", 0)) as production:
        production.setblocking(False)
        address = f"127.0.0.1:{production.getsockname()[1]}"
        svc = Service("orders", endpoints=address)
        svc.register(address=address)
        app, kv = fastapi.FastAPI(lifespan=svc.lifespan), svc.client

        @svc.task
        async def count(name: str):
            await kv.put(f"counted/{name}", "")

        @svc.cron(1)
        async def tick(fire: Fire):
            await count.enqueue("tick")

        @app.post("/{name}")
        async def post(name: str) -> list[str]:
            await count.enqueue(name)
            return [item.key for item in await kv.range("counted/", prefix=True)]

        yield svc, app, tick, production


@pytest.mark.parametrize("name", ["first", "second"])
def test_service_test_harness_gives_each_fastapi_test_an_empty_store_not_the_real_cluster(
    kv_service, application, name
):
    from fastapi.testclient import TestClient

    svc, app, tick, production = application
    harness = kv_service(svc)
    with TestClient(app) as web:
        assert web.post(f"/{name}").json() == []
        harness.fire(tick)
        harness.run_until_idle()
        assert web.post("/last").json() == [f"counted/{name}", "counted/tick"]
    with pytest.raises(BlockingIOError):
        production.accept()


def test_service_test_harness_runs_debounced_and_future_dated_jobs_without_waiting(kv_service):
    svc, runs = sync.Service("search"), []

    @svc.task
    def index(job: sync.Job, version: int):
        runs.append((version, index.status(job.id).state))

    harness = kv_service(svc)
    svc.start()
    index.options(at=datetime.now(UTC) + timedelta(days=1)).enqueue(9)
    for version in (1, 2, 3):
        index.options(debounce="row-7", delay=3600).enqueue(version)
    index.cancel(index.options(delay=60).enqueue(0))
    harness.run_until_idle()
    assert runs == [(3, "running"), (9, "running")]
