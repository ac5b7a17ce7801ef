"""The ``kv_service`` fixture with batches and endless retries."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import takewhile
from unittest.mock import Mock

import pytest

from recipes import Service, sync
from recipes.jobs.queue.keys import READY, queue_base
from recipes.pubsub.keys import TopicKeys
from recipes.testing import compact, service_harness
from recipes.testing.plugin import kv_env, kv_service
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["kv_env", "kv_service"]


@pytest.mark.parametrize("batch", [None, 10])
def test_harness_stops_at_an_endless_failure_and_retries_it_in_the_next_run(kv_service, batch):
    svc = sync.Service("billing")
    handled = []
    is_down = True

    def record_all(events: list[str]) -> None:
        if is_down and "a1" in events:
            raise ConnectionError("the database is down")
        handled.extend(events)

    def record(event: str) -> None:
        record_all([event])

    svc.subscribe("orders", max_tries=None, batch=batch)(record_all if batch else record)
    harness = kv_service(svc)
    with svc:
        for event in ("a1", "a2", "b1"):
            svc.publish("orders", event, key=event[0])
        with pytest.raises(AssertionError, match="keeps failing on"):
            harness.run_until_idle()
        assert handled == ["b1"]
        is_down = False
        harness.run_until_idle()
    assert handled == ["b1", "a1", "a2"]


@pytest.mark.parametrize(("method", "keys", "tries"), [("nack", 2, 2), ("release", 2, 0), ("release", 120, 0)])
def test_harness_skips_the_delay_of_a_nack_or_a_release(kv_service, method, keys, tries):
    svc = sync.Service("billing")
    svc.topic("orders", shards=1)
    calls = Counter()
    handled = []

    @svc.subscribe("orders")
    def record(key: str, delivery: sync.Delivery) -> None:
        calls[key] += 1
        if calls[key] <= 2:
            getattr(delivery, method)(delay=3600)
        else:
            handled.append(delivery.tries)

    harness = kv_service(svc)
    with svc:
        for key in map(str, range(keys)):
            svc.publish("orders", key, key=key)
        harness.run_until_idle()
    assert handled == [tries] * keys


def test_harness_runs_the_delayed_task_that_a_released_message_waits_for(kv_service):
    svc = sync.Service("billing")
    events = []

    @svc.task(max_tries=1)
    def approve(job: sync.Job) -> None:
        events.append(f"attempt {job.tries}")
        if len(events) == 1:
            job.release(delay=3600)

    @svc.subscribe("orders")
    def ship(order: str, delivery: sync.Delivery) -> None:
        if len(events) < 2:
            delivery.release(delay=3600)
        else:
            events.append(order)

    harness = kv_service(svc)
    with svc:
        approve.enqueue()
        svc.publish("orders", "shipped")
        harness.run_until_idle()
    assert events == ["attempt 1", "attempt 1", "shipped"]


def test_harness_writes_nothing_for_handlers_that_the_test_does_not_use(kv_service):
    svc = sync.Service("billing")
    handled = []

    def record(event: str) -> None:
        handled.append(event)

    def forward(event: str) -> None:
        svc.publish("used", event)

    task = svc.task(name="used")(forward)
    svc.subscribe("used")(record)
    for number in range(3):
        svc.task(name=f"unused{number}")(record)
        svc.subscribe(f"unused{number}")(record)
    harness = kv_service(svc)
    with svc:
        task.enqueue("a")
        start = svc.client.range("any").revision + 1
        harness.run_until_idle()
        svc.client.put("end", "")
        with svc.client.watch("", prefix=True, start_revision=start) as events:
            written = list(takewhile(lambda key: key != "end", (event.item.key for event in events)))
    assert handled == ["a"]
    assert [key for key in written if "unused" in key] == []


def test_harness_runs_a_retried_dead_letter_of_an_empty_topic(kv_service):
    svc = sync.Service("billing")
    calls = []

    @svc.subscribe("orders", max_tries=1)
    def fail_once(event: str) -> None:
        calls.append(event)
        assert len(calls) > 1

    harness = kv_service(svc)
    with svc:
        svc.publish("orders", "a")
        harness.run_until_idle(allow_dead_letters=True)
        topic = sync.Topic(svc.client, "orders")
        topic.trim(keep=0)
        topic.consume("billing").retry()
        harness.run_until_idle()
    assert calls == ["a", "a"]


@pytest.mark.parametrize("kind", ["task", "subscription"])
def test_harness_runs_a_retried_hook_whose_handler_has_no_work(kv_service, kind):
    svc = sync.Service("billing")
    calls = []
    is_broken = True

    def hook(letter) -> None:
        assert not is_broken
        calls.append("hook")

    def fail(event: str) -> None:
        raise ValueError(event)

    task = svc.task(name="orders", max_tries=1, on_dead_letter=hook)(fail)
    svc.subscribe("orders", max_tries=1, on_dead_letter=hook)(fail)
    harness = kv_service(svc)
    with svc:
        if kind == "task":
            task.enqueue("a")
        else:
            svc.publish("orders", "a")
        harness.run_until_idle(allow_dead_letters=True)
        for prefix in queue_base(task.name), TopicKeys("orders").messages:
            svc.client.delete(prefix, prefix=True)
        is_broken = False
        hook_queue = svc.client.range("queues/", prefix=True)[0].key.split("/")[1]
        assert sync.Queue(svc.client, hook_queue).retry() == 1
        harness.run_until_idle(allow_dead_letters=True)
        assert not svc.client.range(queue_base(hook_queue) + READY, prefix=True)
    # The worker drops the call of a task's hook if the dead letter no longer exists.
    assert calls == ([] if kind == "task" else ["hook"])


@pytest.mark.asyncio
async def test_harness_starts_a_handler_whose_first_job_was_compacted_before_the_watch(kv_service, monkeypatch):
    svc = Service("billing")
    calls = []
    compacted = asyncio.Event()

    @svc.task
    async def ship() -> None:
        calls.append("shipped")

    @svc.subscribe("orders")
    async def order(event: str) -> None:
        await ship.enqueue()
        await svc.client.put("later", "")
        await compact(svc.client)
        compacted.set()

    harness = kv_service(svc)
    wait_for_write = harness._wait_for_write

    async def wait_after_the_compaction(prefix, revision):
        await compacted.wait()
        await wait_for_write(prefix, revision)

    monkeypatch.setattr(harness, "_wait_for_write", wait_after_the_compaction)
    async with svc:
        await svc.publish("orders", "a")
        await harness.arun_until_idle()
    assert calls == ["shipped"]


@pytest.mark.asyncio
async def test_harness_checks_after_each_pause_although_another_client_keeps_writing(kv_service, monkeypatch):
    svc = Service("billing")
    pauses = []

    @svc.task
    async def ship() -> None:
        pass

    async def has_finished():
        return not await svc.client.range(queue_base(ship.name) + READY, prefix=True)

    async def write_during_the_pause(seconds):
        pauses.append(seconds)
        await eventually(has_finished)
        await svc.client.put("heartbeat", "")

    harness = kv_service(svc)
    monkeypatch.setattr(service_harness, "asyncio", Mock(wraps=asyncio, sleep=write_during_the_pause))
    async with svc:
        await ship.options(delay=3600).enqueue()
        await harness.arun_until_idle()
    # A write by the worker during a check can cause another pause.
    assert 1 <= len(pauses) < 10
