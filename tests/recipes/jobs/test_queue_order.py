"""Which item is next, and that some idle worker takes it."""

from __future__ import annotations

import asyncio
import random

import pytest

from recipes import Client, Job, Put, Queue, Session
from recipes.jobs.queue import scan
from recipes.jobs.queue.consuming import idle_consumers
from tests.recipes.jobs.queue_waits import Clock, clock, in_line
from tests.recipes.jobs.queue_workers import Meter, fill, meter, working
from tests.support.waiting import eventually

__all__ = ["clock", "meter"]

pytestmark = [pytest.mark.guarantee, pytest.mark.asyncio, pytest.mark.one_server_suffices]

SECONDS = 60


@pytest.mark.parametrize("slots", [1, 4])
async def test_queue_worker_keeps_the_order_while_items_are_cancelled(kv: Client, slots: int) -> None:
    queue = Queue(kv, "mail")
    ids = await fill(queue, 120)
    order = []

    async def handle(job: Job) -> None:
        order.append(number := int(job.text))
        if number == 119:
            queue.stop()
        elif number % 2 == 0 and number < 110:
            await queue.cancel(ids[number + 2 * slots - 1])

    await asyncio.wait_for(queue.run(handle, concurrency=slots, prefetch=0), SECONDS)
    assert order == sorted(order)
    assert len(order) < 100


async def test_queue_claims_by_priority_among_many_due_delayed_items(
    kv: Client, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "SEGMENT_KEYS", 7)
    monkeypatch.setattr(scan, "PAGE_KEYS", 20)
    rng, queue = random.Random(0), Queue(kv, "mail", max_tries=100)
    waiting: dict[str, tuple[int, float]] = {}

    async def put(count: int, priority: int) -> None:
        delay = rng.randint(1, 5)
        for item_id in await queue.put_many(["x"] * count, priority=priority, delay=delay):
            waiting[item_id] = priority, clock.now + delay

    for _ in range(15):
        await put(rng.randint(1, 15), rng.choice([0, 100, 500, 500]))
    clock.now += 4
    async with queue.consumer(ttl=SECONDS) as jobs:
        for _ in range(90):
            job = await jobs.claim(timeout=SECONDS)
            assert job.id == min((*place, one) for one, place in waiting.items() if place[1] <= clock.now)[2]
            del waiting[job.id]
            action = rng.choice(["ack", "ack", "keep", "retry", "put"])
            if action == "ack":
                await job.ack()
            elif action == "retry":
                await job.nack(delay=1)
                waiting[job.id] = job.item.priority, clock.now + 1
            elif action == "put":
                await put(2, rng.choice([0, 100]))
                clock.now += 1


async def test_urgent_delayed_item_written_after_its_due_time_is_popped_first(kv: Client, clock: Clock) -> None:
    queue = Queue(kv, "mail")
    await queue.put_many(["newsletter"] * 50, delay=1)
    clock.now += 3
    await queue.pop()
    await kv.put(queue._store.delayed_key(int(clock.now - 1) * 1000, 0, "late"), "alarm")
    clock.now += 1
    item = await queue.pop()
    assert item is not None
    assert item.text == "alarm"


async def test_queue_worker_drains_due_delayed_items_with_about_one_request_per_item(
    kv: Client, clock: Clock, meter: Meter
) -> None:
    queue = Queue(kv, "mail")
    for _ in range(5):
        await queue.put_many(["x"] * 100, delay=1)
    clock.now += 1
    meter.each(1)
    async with working([queue], prefetch=0) as following:
        await following(400)
        requests, keys = meter.each(400)
    assert requests <= 1.1
    assert keys <= 5


@pytest.mark.parametrize("api", ["run", "claim"])
async def test_idle_queue_worker_bypasses_and_evicts_stalled_waiters(
    kv: Client, monkeypatch: pytest.MonkeyPatch, api: str
) -> None:
    monkeypatch.setattr(idle_consumers, "STALL_SECONDS", 0.02)
    queue = Queue(kv, "mail")
    async with Session(kv, ttl=600) as blocked, Session(kv, ttl=600) as killed:
        for number, session in enumerate((blocked, blocked, killed)):
            await kv.txn(then=[Put(f"queues/mail/waiting/{session.lease_id:x}-{number}", "stalled", lease=session)])
        async with queue.consumer() as jobs, working([queue] if api == "run" else []) as following:
            taking = asyncio.ensure_future(following(1) if api == "run" else jobs.claim())
            await in_line(kv, 4)
            await queue.put("x")
            await taking
            assert "stalled" not in [place.text for place in await kv.range("queues/mail/waiting/", prefix=True)]


@pytest.mark.parametrize("item_id", [None, "custom"])
async def test_delayed_and_undelayed_items_are_delivered_in_the_order_in_which_they_became_ready(
    kv: Client, item_id: str | None
) -> None:
    queue, store = Queue(kv, "mail"), Queue(kv, "mail")._store
    now_ms = await store.due_ms(0)
    await kv.put(store.delayed_key(now_ms - 60_000, 100, "early"), "due before")
    await queue.put("undelayed", id=item_id)
    assert (await queue.pop()).text == "due before"
    due_ms = await store.due_ms(0.05)
    await kv.put(store.delayed_key(due_ms, 100, "late"), "due after")

    async def is_due() -> bool:
        return await store.due_ms(0) > due_ms

    await eventually(is_due)
    assert [(await queue.pop()).text for _ in range(2)] == ["undelayed", "due after"]
