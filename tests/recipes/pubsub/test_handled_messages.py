"""Trimming handled messages in the background."""

from __future__ import annotations

import asyncio

import pytest

from recipes import Client
from recipes._core.backlogs import decision
from recipes._core.handlers import backpressure
from recipes.service.topics.registry import DefaultTopic
from tests.recipes.conftest import Connect
from tests.recipes.lock_costs import Costs
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


async def test_publisher_trims_messages_once_a_consumer_group_handles_them_without_polling(
    kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decision, "HANDLED_BYTES_MAX", 1)
    monkeypatch.setattr(backpressure, "PATIENCE_SECONDS", 0.001)
    monkeypatch.setattr(backpressure, "REVIEW_SECONDS", 0.001)
    publisher = await connect()
    topic = DefaultTopic(publisher, "events")
    for number in range(5):
        await topic.publish(str(number))
    costs = Costs(monkeypatch, publisher)
    for _ in range(100):
        await kv.get("time passes")
    # The bound allows for one check that was already in flight.
    assert costs.requests.total() <= 10

    async def is_trimmed() -> bool:
        return len(await kv.range("topics/events/", prefix=True)) == 1

    group = DefaultTopic(kv, "events").consume("billing", shards=1)
    running = asyncio.create_task(group.run(lambda message: None))
    await eventually(is_trimmed)
    group.stop()
    await running
