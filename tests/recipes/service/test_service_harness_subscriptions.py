"""The ``kv_service`` fixture with batches and endless retries."""

from __future__ import annotations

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
