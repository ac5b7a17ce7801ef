"""A running async service: tasks, subscriptions, cron jobs, leaders, locks and settings."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass
from functools import wraps

import pytest

from recipes import (
    AcquireTimeoutError,
    Client,
    Delivery,
    Election,
    Fire,
    HeldLock,
    Job,
    Leadership,
    Lock,
    Message,
    Put,
    Queue,
    RateLimiter,
    Registry,
    Service,
    SessionLostError,
    Topic,
    UnavailableError,
)
from recipes.testing import FaultProxy
from tests.recipes.leases import revoke_all
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


@dataclass
class Order:
    id: int


@pytest.fixture
def make(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return lambda name="orders", **options: Service(name, endpoints=endpoint, namespace=namespace, **options)


async def test_failed_task_is_retried_with_the_same_job_id_and_arguments(make, kv: Client):
    svc, attempts = make(), asyncio.Queue()

    @svc.task(retry_delay=0)
    async def ship(job: Job, order: Order, express: bool = False):
        attempts.put_nowait((job.id, job.tries, order, express))
        if job.tries == 1:
            raise OSError("the printer is jammed")

    async with svc:
        job_id = await ship.enqueue(Order(7))
        assert [await attempts.get(), await attempts.get()] == [(job_id, n, Order(7), False) for n in (1, 2)]
        await ship.options(delay=3600, id="once").enqueue(Order(8))
        await ship.options(delay=3600, id="once").enqueue(Order(9))
    stats = await Queue(kv, "orders.ship").stats()
    assert (stats.ready, stats.delayed, stats.dead) == (0, 1, 0)


async def test_rate_limiter_opened_before_a_service_stays_usable_by_handlers_during_shutdown(make, kv: Client):
    svc, limiter = make(), RateLimiter(kv, "mail", rate=50)
    started, stopping, sent = asyncio.Event(), asyncio.Event(), []

    @svc.task
    async def send():
        started.set()
        await stopping.wait()
        await limiter.acquire()
        sent.append(True)

    async with limiter, svc:
        await send.enqueue()
        await started.wait()
        stopping.set()
    assert sent
    assert not await kv.range("limits/", prefix=True)


async def test_headers_of_a_message_published_with_a_job_ack_reach_the_dead_letter_callback(make, endpoint):
    svc, letters = make(), asyncio.Queue()

    @svc.task
    async def charge(job: Job, order: Order):
        await job.ack(then=[await svc.prepare_publish("events", order, headers=job.headers)])

    @svc.subscribe("events", max_tries=1, on_dead_letter=letters.put)
    async def ship(order: Order):
        raise OSError("out of stock")

    with pytest.raises(TypeError, match="one parameter for the dead letter"):
        svc.task(name="other", on_dead_letter=lambda: None)(ship)
    async with svc:
        await svc.client.txn(then=[await charge.options(headers={"tenant": "acme"}).prepare(Order(7))])
        message = (await letters.get()).message
    assert (message.json(Order), message.headers) == (Order(7), {"tenant": "acme"})
    # The leases of the receipts and of the dead letter would outlast the test.
    await asyncio.to_thread(revoke_all, endpoint)


async def test_invalid_items_and_messages_are_dead_lettered_without_retries(make, kv: Client):
    svc, handled = make(), []
    svc.task(name="ship", keep=None)(lambda order: handled.append(order))

    @svc.subscribe("events", keep=None)
    async def bill(order: Order):
        handled.append(order)

    queue, topic = Queue(kv, "ship"), Topic(kv, "events")
    await queue.put_many(["not json", [1], "7"])
    await topic.publish({"id": "seven"})
    async with svc:
        await eventually(lambda: _has(queue.dead_letters(), 3))
        await eventually(lambda: _has(topic.consume("orders").dead_letters(), 1))
    letters = await queue.dead_letters()
    assert [letter.tries for letter in letters] == [1, 1, 1]
    assert [letter.error.split(": ")[1] for letter in letters] == ["the value"] * 3
    assert handled == []


async def _has(reading, count):
    return len(await reading) == count


async def test_subscriber_message_is_parsed_by_the_handlers_annotation(make):
    svc, seen = make(), {}

    @svc.subscribe("events")
    async def as_model(order: Order, delivery: Delivery):
        assert await svc.client.txn(when=[delivery.guard()], then=[Put("billed", "yes")])
        seen["model"] = order

    @svc.subscribe("events", group="text")
    def as_text(text: str):
        seen["text"] = text

    @svc.subscribe("events", group="raw")
    async def as_message(message: Message):
        seen["raw"] = message.offset

    async with svc:
        offset = await svc.publish("events", Order(7), key="7")
        await eventually(lambda: len(seen) == 3)
    assert seen == {"model": Order(7), "text": '{"id":7}', "raw": offset}


async def test_sync_task_handler_runs_on_a_worker_thread_and_can_lock_and_enqueue(make, kv: Client):
    svc, done = make(), asyncio.Queue()

    @svc.task
    async def report(thread: str, holder: int):
        done.put_nowait((thread, holder))

    @svc.task
    @svc.locked("orders/{order_id}")
    def pay(held: HeldLock, order_id: int):
        holder = svc.from_thread(Lock(kv, f"orders/{order_id}").holder())
        svc.from_thread(report.enqueue(threading.current_thread().name, holder.create_revision - held.fencing_token))

    async with svc:
        await pay.enqueue(7)
        assert await done.get() == ("recipes-work", 0)
        with pytest.raises(RuntimeError, match="would block the service's event loop"):
            pay(7)
    assert await Lock(kv, "orders/7").holder() is None


async def test_locked_locks_per_argument_and_cancels_the_call_on_lock_loss(make, kv: Client):
    svc, entered = make(), asyncio.Queue()

    async def work(held: HeldLock, name: str):
        entered.put_nowait(held.key)
        await asyncio.Future()

    locked, impatient = svc.locked("files/{name}")(work), svc.locked("files/{name}", timeout=0.2)(work)
    limited = svc.locked("pool", limit=2)(work)
    async with svc:
        calls, keys = [], []
        for call in (locked("a/b"), locked("a"), limited("x"), limited("y")):
            calls.append(asyncio.create_task(call))
            keys.append(await entered.get())
        with pytest.raises(AcquireTimeoutError):
            await impatient("a")
        for call, key in zip(calls, keys, strict=True):
            await kv.delete(key)
            with pytest.raises(SessionLostError):
                await call


async def test_user_decorator_under_task_and_lock_decorators_sees_kwargs_and_can_inject_arguments(make):
    svc, seen = make(), asyncio.Queue()

    def with_session(function):
        @wraps(function)
        async def wrapper(*args, **kwargs):
            seen.put_nowait(sorted(kwargs))
            return await function(*args, session="injected", **kwargs)

        return wrapper

    @svc.task
    @svc.locked("orders/{order_id}")
    @with_session
    async def pay(order_id: int, session: str = ""):
        seen.put_nowait(session)

    async with svc:
        await pay(order_id=7)
        assert [await seen.get(), await seen.get()] == [["order_id"], "injected"]
        await pay.enqueue(7)
        assert [await seen.get(), await seen.get()] == [[], "injected"]


async def test_sync_wrapper_of_a_coroutine_runs_as_a_task_but_the_lock_decorator_rejects_it(make):
    svc, loops = make(), []

    async def work():
        loops.append(asyncio.get_running_loop())

    wrapper = wraps(work)(lambda: work())
    task = svc.task(wrapper)
    async with svc:
        with pytest.raises(TypeError, match="would run unlocked"):
            await asyncio.to_thread(svc.locked("a")(wrapper))
        await task.enqueue()
        await eventually(lambda: loops)
    assert loops == [asyncio.get_running_loop()]


async def test_a_handler_cannot_stop_its_own_service(make):
    svc, refused = make(), asyncio.Event()

    @svc.leader("migration")
    async def migrate():
        with pytest.raises(RuntimeError, match="a handler cannot stop service 'orders'"):
            await svc.stop()
        refused.set()

    async with svc:
        await refused.wait()


async def test_service_stop_during_start_leaves_nothing_running(make):
    svc = make()
    svc.config("config/shop", Order, default=Order(0))
    svc.task(name="work")(lambda: None)
    await asyncio.gather(svc.start(), svc.stop())
    assert svc._runtime.loop is None


async def test_service_replicas_elect_one_leader_and_run_each_cron_tick_only_once(make, kv: Client):
    leading, fired = [], []

    def instance():
        svc = make()

        @svc.leader("janitor")
        async def lead(leadership: Leadership):
            leading.append(svc)
            try:
                await asyncio.Future()
            finally:
                leading.remove(svc)

        @svc.cron(1)
        async def tick(fire: Fire):
            fired.append(fire.time)

        return svc

    async with instance() as one, instance() as other:
        await eventually(lambda: leading and len(fired) >= 2)
        (first,) = leading
        await first.stop()
        await eventually(lambda: leading)
        assert leading == [other if first is one else one]
    assert len(set(fired)) == len(fired)
    assert await Election(kv, "leaders/orders/janitor").leader() is None


async def test_service_stop_lets_running_handlers_finish_and_enqueue(make, kv: Client):
    svc, started, stopping = make(), asyncio.Event(), asyncio.Event()
    later = svc.task(name="later")(lambda: None)

    @svc.leader("sentinel")
    async def sentinel():
        try:
            await asyncio.Future()
        finally:
            stopping.set()

    @svc.task
    async def slow():
        await eventually(Election(kv, "leaders/orders/sentinel").leader)
        started.set()
        await stopping.wait()
        await later.options(delay=3600).enqueue()

    async with svc:
        await slow.enqueue()
        await started.wait()
    assert (await Queue(kv, "orders.slow").stats()).ready == 0
    assert (await Queue(kv, "later").stats()).delayed == 1


async def test_service_without_workers_enqueues_but_runs_no_task(make, kv: Client):
    svc = make(workers=False)
    task = svc.task(name="mail")(lambda: None)
    async with svc:
        await task.enqueue()
        assert not [one for one in asyncio.all_tasks() if "mail" in one.get_name()]
    assert (await Queue(kv, "mail").stats()).ready == 1


async def test_restarted_service_keeps_its_client_views_and_callbacks(make, kv: Client):
    svc, changes, ran = make(), asyncio.Queue(), asyncio.Queue()
    settings, billing = svc.config("config/shop", Order, default=Order(0)), svc.discover("billing")
    settings.on_change("id")(lambda old, new: changes.put_nowait(new))
    client = svc.client

    @svc.task
    async def work(number: int):
        ran.put_nowait(number)

    for number in (1, 2):
        async with svc.lifespan(), Registry(kv).register("billing", f"10.0.0.{number}:80"):
            with pytest.raises(RuntimeError, match="already running"):
                await svc.start()
            await client.put("config/shop", Order(number))
            await work.enqueue(number)
            assert (await changes.get(), await ran.get(), settings.current) == (number, number, Order(number))
            assert (await billing.wait_for()).pick().address == f"10.0.0.{number}:80"


async def test_task_declared_after_service_start_still_runs(make):
    async with make() as svc:
        ran = asyncio.Event()

        @svc.task
        async def late():
            ran.set()

        await late.enqueue()
        await ran.wait()
        with pytest.raises(RuntimeError, match=r"call config\(\) before starting it"):
            svc.config("config/shop", Order)


@pytest.mark.parametrize("error", [ZeroDivisionError, asyncio.CancelledError])
async def test_a_handler_loop_that_fails_is_logged_and_restarted(make, monkeypatch, caplog, error):
    svc, ran, run = make(), asyncio.Event(), Queue._run_on

    async def fail_once(*args, **kwargs):
        monkeypatch.setattr(Queue, "_run_on", run)
        raise error

    monkeypatch.setattr(Queue, "_run_on", fail_once)

    @svc.task
    async def work():
        ran.set()

    async with svc:
        await work.enqueue()
        await ran.wait()
    assert "the task 'orders.work' failed; restarting it" in caplog.text


async def test_service_starts_while_the_cluster_is_down_and_joins_when_it_returns(node, namespace, monkeypatch):
    monkeypatch.setattr("recipes._core.mirror.prefix_mirror.CACHED_START_SECONDS", 0.1)
    async with FaultProxy(node.endpoint) as proxy, node.client(namespace=namespace) as kv:
        await kv.put("config/shop", Order(5))
        await Queue(kv, "orders.work").put({})
        proxy.cut()
        svc, ran = Service("orders", endpoints=proxy.endpoint, namespace=namespace), asyncio.Event()
        svc.register(address="10.0.0.5:80", check=None, drain=0)
        settings, orders = svc.config("config/shop", Order, default=Order(0), wait=False), svc.discover("orders")

        @svc.task
        async def work():
            ran.set()

        async with svc:
            assert (settings.current, orders.instances) == (Order(0), ())
            proxy.restore()
            await ran.wait()
            await settings.wait_for(lambda order: order.id == 5)
            await orders.wait_for()


async def test_service_start_can_be_retried_after_creating_handler_loops_fails(make, monkeypatch):
    svc = make()
    svc.task(name="work")(lambda: None)
    with monkeypatch.context() as patch:
        patch.setattr("recipes.service.start_imports.HandlerLoops", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            await svc.start()
    async with svc:
        assert svc._runtime.is_claiming


async def test_config_without_a_default_fails_service_start_during_an_outage(monkeypatch, node):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "100ms")
    async with FaultProxy(node.endpoint) as proxy:
        proxy.cut()
        svc = Service("orders", endpoints=proxy.endpoint)
        svc.config("config/shop", Order)
        svc.task(name="work")(lambda: None)
        with pytest.raises((UnavailableError, TimeoutError)):
            await svc.start()
        assert svc._runtime.loop is None
