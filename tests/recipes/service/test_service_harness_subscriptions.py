"""The ``kv_service`` fixture with batches and endless retries."""

from __future__ import annotations

from collections import Counter

import pytest

from recipes import sync
from recipes.testing.plugin import kv_env, kv_service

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
