"""An order of the shop is one trace across its processes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

pytest.importorskip("django")
pytest.importorskip("fastapi.telemetry", reason="this FastAPI creates no server spans")

from examples.shop.__main__ import Shop
from recipes.testing import EmbeddedNode
from tests.support.processes import free_port

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.only_warnings, pytest.mark.release]


@pytest.mark.only_warnings("fulfil failed on attempt", "'orders.fulfil' is dead-lettered")
def test_shop_example_order_is_one_trace_with_its_retries_and_events(tmp_path: Path) -> None:
    file = tmp_path / "spans.jsonl"

    def named(name: str) -> list[dict]:
        spans = map(json.loads, file.read_text().split("\n")[:-1])
        return sorted((span for span in spans if span["name"] == name), key=lambda span: span["start_time"])

    with EmbeddedNode() as node, Shop(node.endpoint, tmp_path, free_port) as shop:
        shop.env["SHOP_TRACES"] = str(file)
        shop.open()
        # Three attempts to fulfil this order fail, and then the dead-letter hook cancels it.
        shop.order(1, "book", "Atlantis", until="cancelled")
        shop.wait_for("the spans", lambda: len(named("process order-events")) >= 4 and named("on_dead_letter"))
        pids = {name: process.pid for name, process in shop.processes.items()}

    by_id = {span["context"]["span_id"]: span for span in map(json.loads, file.read_text().splitlines())}

    def parent(span: dict) -> dict:
        return by_id[span["parent_id"]]

    def root(span: dict) -> dict:
        return root(parent(span)) if span["parent_id"] else span

    def origins(spans: list[dict]) -> set[tuple[str, int]]:
        return {
            (span["kind"].removeprefix("SpanKind."), span["resource"]["attributes"]["process.pid"]) for span in spans
        }

    (request,), (enqueue,) = named("PUT /orders/{order_id}"), named("send orders.fulfil")
    attempts, (hook,) = named("process orders.fulfil"), named("on_dead_letter")
    events, handled, locks = named("send order-events"), named("process order-events"), named("acquire lock")
    assert all(root(span) == request for span in [enqueue, *attempts, hook, *events, *handled, *locks])

    assert origins([request]) == {("SERVER", pids["orders"])}
    assert origins([enqueue, events[0]]) == {("PRODUCER", pids["orders"])}
    assert origins(attempts) == {("CONSUMER", pids["orders-worker"])}
    assert origins(events[1:]) == {("PRODUCER", pids["orders-worker"])}
    assert origins(handled) == {("CONSUMER", pids["billing-worker"])}

    assert [(span["attributes"]["recipes.attempt"], span["status"]["status_code"]) for span in attempts] == [
        (1, "ERROR"),
        (2, "ERROR"),
        (3, "ERROR"),
    ]
    assert all(parent(span) == enqueue for span in [*attempts, hook])
    assert [parent(span) for span in locks] == [*attempts, hook]
    # The three events are "reserved", "charged" and "cancelled".
    assert [parent(span) for span in events[1:]] == [attempts[0], attempts[0], hook]
    assert {span["parent_id"] for span in handled} == {span["context"]["span_id"] for span in events}
