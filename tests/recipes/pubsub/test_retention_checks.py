"""When a publisher reads a topic's limits, and when it enforces them."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from recipes import Topic
from recipes.pubsub import retention as retention_module
from recipes.pubsub.retention import Retention, TopicLimit
from recipes.pubsub.retention_policy import DEFAULT, RetentionPolicy
from recipes.pubsub.size_index import SEGMENTS
from tests.recipes.pubsub.groups import KEYS

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

UNDECLARED = RetentionPolicy.of(DEFAULT, None, None)


@pytest.mark.parametrize(
    ("limits", "size"), [((50, None, None), 1), ((None, 500 * SEGMENTS, None), 100)], ids=["messages", "bytes"]
)
async def test_check_follows_the_publish_that_completes_its_interval(kv, monkeypatch, limits, size):
    retention = Retention(kv, KEYS, RetentionPolicy.of(*limits))
    await retention.published(1, size)
    enforce = AsyncMock(return_value=0)
    monkeypatch.setattr(Retention, "_enforce", enforce)
    checks = []
    for _ in range(10):
        await retention.published(1, size)
        checks.append(enforce.await_count)
    assert checks == [0, 0, 0, 0, 1, 1, 1, 1, 1, 2]


@pytest.mark.parametrize(("trims_handled", "reads"), [(False, 0), (True, 1)])
async def test_only_a_services_first_publish_reads_the_recorded_limits(kv, monkeypatch, trims_handled, reads):
    read_state = AsyncMock(side_effect=retention_module.read_state)
    monkeypatch.setattr(retention_module, "read_state", read_state)
    for _ in range(2):
        await Retention(kv, KEYS, UNDECLARED, trims_handled=trims_handled).bucket(None)
    assert read_state.await_count == reads


async def test_publisher_that_adopts_an_unlimited_count_closes_its_default_limit(kv, monkeypatch):
    await Topic(kv, "orders", keep_messages=None).publish("declares that it has no limit")
    close = Mock()
    monkeypatch.setattr(TopicLimit, "close", close)
    retention = Retention(kv, KEYS, UNDECLARED, trims_handled=True)
    assert retention.backlog is not None
    await retention.bucket(None)
    assert (retention.backlog, close.call_count) == (None, 1)
