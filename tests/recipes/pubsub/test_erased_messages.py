"""Which missing messages a publisher reports when its watches find another store. The replacement is simulated."""

from __future__ import annotations

import pytest

from recipes import Client, Topic
from tests.recipes.pubsub.groups import KEYS
from tests.recipes.pubsub.reading import erased_topics

pytestmark = pytest.mark.asyncio


async def test_missing_message_is_reported_without_another_publish(kv: Client) -> None:
    await Topic(kv, "orders").publish("erased")
    await kv.delete(KEYS.messages, prefix=True)
    kv._core.watches.on_store_replaced()
    assert await erased_topics(kv) == ["topic 'orders'"]


async def test_trimmed_message_is_not_reported(kv: Client) -> None:
    topic = Topic(kv, "orders")
    await topic.publish("trimmed")
    await topic.trim(keep=0)
    assert await kv.get(KEYS.floor) is not None
    kv._core.watches.on_store_replaced()
    assert await erased_topics(kv) == []
