"""A new group with ``replay=False`` gets what was published after a start that could not reach the store."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from recipes import Service, Topic
from recipes._core import metadata
from recipes.pubsub.consumer_group import creation
from recipes.pubsub.keys import TopicKeys
from recipes.service.topics import subscription_record
from recipes.testing import FaultProxy
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def test_group_gets_the_messages_since_its_services_start(kv, endpoint, namespace, monkeypatch):
    monkeypatch.setattr(subscription_record, "START_SECONDS", 0.01)
    topic, seen = Topic(kv, "orders"), []
    await topic.publish("before the start", key="order")
    async with FaultProxy(endpoint) as proxy:
        proxy.cut()
        svc = Service("mailer", endpoints=proxy.endpoint, namespace=namespace)

        @svc.subscribe("orders", replay=False)
        async def mail(order: str) -> None:
            seen.append(order)

        async with svc:
            await topic.publish("during the outage", key="order")
            proxy.restore()
            await eventually(lambda: kv.get(TopicKeys("orders").group("mailer") + "begin"))
            await topic.publish("afterwards", key="order")
            await eventually(lambda: "afterwards" in seen)
    assert seen == ["during the outage", "afterwards"]


@pytest.mark.parametrize("count", [0, 1, 2, 9])
async def test_offset_at_a_time_precedes_every_later_message(kv, monkeypatch, count):
    monkeypatch.setattr(creation, "PAGE_MESSAGES_FIRST", 2)
    topic = Topic(kv, "orders")
    with monkeypatch.context() as patch:
        patch.setattr(metadata, "now_ms", lambda: 10**12)
        await topic.publish("earlier")
    later = [await topic.publish("later") for _ in range(count)]
    offset = await creation.offset_at(kv, TopicKeys("orders"), datetime.now(UTC) - timedelta(days=1))
    assert [message.offset for message in await topic.messages(after=offset)] == later
