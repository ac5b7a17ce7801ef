"""A service enqueues, publishes and locks without running, from any thread, event loop or process."""

from __future__ import annotations

import asyncio
import inspect
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

import recipes
from recipes import Put, Service, sync
from tests.support.platforms import needs_fork
from tests.support.processes import refusing_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@dataclass
class Limits:
    orders: int = 0


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")


@pytest.fixture
def store(node, namespace):
    with sync.Client(node.endpoint, namespace=namespace, timeout=60) as client:
        yield client


def ship(order: int) -> None: ...


def queued(store):
    return sync.Queue(store, "shop.ship").stats().ready


def test_blocking_service_can_lock_and_enqueue_before_start_and_after_stop(endpoint, namespace):
    svc = sync.Service("shop", endpoints=endpoint, namespace=namespace, workers=False)
    task, kv = svc.task(ship), svc.client

    @svc.locked("orders")
    def use(held: sync.HeldLock):
        task.enqueue(1)
        svc.publish("events", "one")
        assert kv.txn(when=[held.guard()], then=[task.prepare(2), svc.prepare_publish("events", "two")])

    use()
    with svc:
        use()
    use()
    assert queued(kv) == 6


def test_async_service_opens_and_closes_one_connection_per_event_loop(endpoint, namespace):
    svc = Service("shop", endpoints=endpoint, namespace=namespace, workers=False)
    task, kv = svc.task(ship), svc.client.namespaced("seen/")
    queue = recipes.Queue(svc.client, "shop.ship")
    connections = []

    @svc.locked("orders")
    async def use(held: recipes.HeldLock):
        await task.enqueue(1)
        await svc.publish("events", "one")
        assert await svc.client.txn(when=[held.guard()], then=[await task.prepare(2)])
        await kv.put("order", "2")
        connections.append(kv._core.channel)
        return (await queue.stats()).ready

    async def beside_other_loops():
        async with svc:
            return await asyncio.gather(use(), *(asyncio.to_thread(asyncio.run, use()) for _ in range(3)))

    assert [asyncio.run(use()) for _ in range(2)] == [2, 4]
    assert sorted(asyncio.run(beside_other_loops())) == [6, 8, 10, 12]
    assert asyncio.run(use()) == 14
    assert len(set(connections)) == 7
    assert all(connection.closed for connection in connections), "each is closed with its loop"


@pytest.mark.processes
def test_keepalive_connection_closes_after_its_event_loop_is_closed_abruptly(node, namespace):
    script = """
import asyncio, os, recipes
from tests.support.waiting import until
svc = recipes.Service("shop", namespace=os.environ["NAMESPACE"])

@svc.locked("orders")
async def use():
    return svc.client._core.keepalives(own_thread=True)

loop = asyncio.new_event_loop()
hub = loop.run_until_complete(use())
loop.close()
asyncio.run(use())
until(lambda: hub._channel.closed)
"""
    done = run_script(script, node, namespace)
    assert done.returncode == 0, done.stderr


def test_closing_the_client_of_a_running_service_keeps_its_connection(node, namespace):
    svc = sync.Service("shop", endpoints=node.endpoint, namespace=namespace)
    svc.task(ship)
    with svc:
        channel = svc._runtime.client._core.channel
        with svc.client as kv:
            kv.put("order", "1")
        assert not channel.closed
    svc.client.close()
    assert channel.closed


def test_enqueues_from_short_lived_event_loops_share_one_lease_for_deduplication_keys(node, namespace, store):
    task = Service("shop", endpoints=node.endpoint, namespace=namespace).task(ship)
    for order in range(3):
        store.txn(then=[asyncio.run(task.prepare(order))])
    assert len({item.lease_id for item in store.range("", prefix=True) if "/receipts/" in item.key}) == 1


def test_sync_code_can_lock_and_enqueue_through_an_async_service_that_was_never_started(node, namespace, store):
    svc = Service("shop", endpoints=node.endpoint, namespace=namespace)
    task = svc.task(ship)

    @svc.locked("orders")
    def use(held: recipes.HeldLock):
        svc.from_thread(task.enqueue(1))
        return svc.from_thread(svc.client.txn(when=[held.guard()], then=[Put("order", "1")]))

    assert use()
    assert queued(store) == 1


@pytest.mark.parametrize("package", [recipes, sync], ids=["async", "blocking"])
def test_service_stop_keeps_a_lock_held_by_another_thread(node, namespace, store, package):
    svc = package.Service("shop", endpoints=node.endpoint, namespace=namespace)
    locked, stopped = threading.Event(), threading.Event()

    @svc.locked("orders")
    def request(held: package.HeldLock):
        locked.set()
        stopped.wait(60)
        return store.txn(when=[held.guard()]).succeeded

    def begin_request():
        outcome = pool.submit(request)
        assert locked.wait(60)
        return outcome

    async def run_async():
        async with svc:
            return await asyncio.to_thread(begin_request)

    with ThreadPoolExecutor() as pool:
        if package is sync:
            with svc:
                outcome = begin_request()
        else:
            outcome = asyncio.run(run_async())
        stopped.set()
        assert outcome.result()
    assert sync.Lock(store, "orders").holder() is None


@pytest.mark.asyncio
async def test_service_stop_disconnects_only_if_the_client_is_not_in_use(node, namespace):
    svc = Service("shop", endpoints=node.endpoint, namespace=namespace)
    async with svc.client.watch("order") as changes:
        async with svc:
            pass
        assert svc.client.connected_to is not None
        await svc.client.put("order", "1")
        assert (await anext(changes)).key == "order"
    async with svc:
        pass
    assert svc.client.connected_to is None
    assert (await svc.client.get("order")).text == "1"


@pytest.mark.parametrize("package", [recipes, sync], ids=["async", "blocking"])
def test_service_reads_endpoints_from_the_environment_at_first_use(node, namespace, store, monkeypatch, package):
    monkeypatch.setenv("KVCTL_ENDPOINTS", f"127.0.0.1:{refusing_port()}")
    svc = package.Service("shop", namespace=namespace)
    task, kv = svc.task(ship), svc.client
    svc.config("config/shop", Limits, default=Limits())
    assert str(kv.endpoints[0]) != node.endpoint
    monkeypatch.setenv("KVCTL_ENDPOINTS", node.endpoint)
    for call in (task.enqueue(1), kv.put("order", "1")):
        if inspect.iscoroutine(call):
            asyncio.run(call)
    assert (queued(store), store.get("order").text) == (1, "1")


def test_service_start_reconnects_when_the_environment_has_changed(node, namespace, monkeypatch):
    svc = sync.Service("shop", endpoints=node.endpoint, namespace=namespace)
    svc.client.put("order", "1")
    first = svc.client._inner._core
    with svc:
        assert svc.client._inner._core is first
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "70s")
    with svc:
        assert svc.client._inner._core.config.timeout_seconds == 70
    until(lambda: first.channel.closed)


def test_config_and_discovery_views_keep_callbacks_across_a_service_restart(node, namespace, store):
    svc, seen = sync.Service("shop", endpoints=node.endpoint, namespace=namespace), []
    settings, payments = svc.config("config/shop", Limits, default=Limits()), svc.discover("payments")
    settings.on_change("orders")(lambda old, new: seen.append((old, new)))
    payments.on_change(lambda change: seen.append(change.kind))
    with sync.Registry(store).register("payments", "10.0.0.5:80"), svc:
        until(lambda: seen == ["added"])
    store.put("config/shop", Limits(1))
    with svc:
        settings.wait_for(lambda limits: limits.orders == 1, timeout=60)
        assert payments.instances == ()
        store.put("config/shop", Limits(2))
        until(lambda: seen[-1] == (1, 2))


def test_fastapi_awaits_enqueue_as_a_background_task(node, namespace, store):
    fastapi = pytest.importorskip("fastapi")
    task = Service("shop", endpoints=node.endpoint, namespace=namespace).task(ship)
    background = fastapi.BackgroundTasks()
    background.add_task(task.enqueue, 1)
    background.add_task(task.options(priority=5).enqueue, 2)
    asyncio.run(background())
    assert queued(store) == 2


SCRIPT = """
import asyncio, os, recipes, recipes.sync
blocking = recipes.sync.Service("shop", namespace=os.environ["NAMESPACE"])
svc = recipes.Service("shop", namespace=os.environ["NAMESPACE"])
first, second = (each.task(name="shop.ship")(lambda: None) for each in (blocking, svc))
svc.cron(60, name="report")(lambda: None)

@svc.locked("orders")
async def enqueue():
    await second.enqueue()
    await svc.client.put("order", "1")

blocking.locked("orders")(lambda: first.enqueue())()
blocking.publish("events", "one")
asyncio.run(enqueue())
"""

FORKS = """
import asyncio, multiprocessing, os, recipes
from concurrent.futures import ProcessPoolExecutor
svc = recipes.Service("shop", namespace=os.environ["NAMESPACE"], workers=False)
ship = svc.task(name="shop.ship")(lambda: None)

@svc.locked("orders")
def in_child():
    svc.from_thread(ship.enqueue())
    asyncio.run(svc.client.put("child", "1"))

async def main():
    async with svc:
        await ship.enqueue()
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
            await asyncio.get_running_loop().run_in_executor(pool, in_child)
        assert await svc.client.get("child")

asyncio.run(main())
"""


def run_script(script, node, namespace, *options):
    environ = {**os.environ, "KVCTL_ENDPOINTS": node.endpoint, "NAMESPACE": namespace}
    command = [sys.executable, *options, "-c", script]
    return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.processes
def test_a_script_that_only_enqueues_exits_silently(node, namespace, store):
    done = run_script(SCRIPT, node, namespace, "-W", "always::ResourceWarning")
    assert (done.returncode, done.stderr) == (0, "")
    assert queued(store) == 2


@needs_fork
@pytest.mark.processes
def test_a_forked_child_of_an_async_service_locks_and_enqueues(node, namespace, store):
    done = run_script(FORKS, node, namespace)
    assert done.returncode == 0, done.stderr
    assert queued(store) == 2
