"""A new consumer group: where it starts, and what it is charged with."""

from __future__ import annotations

import pytest

from recipes import Client, Topic
from recipes.ctl.inventory.backlogs.topics import lost_by_group
from recipes.pubsub.consumer_group.creation import create_group
from recipes.pubsub.consumer_group.losses.expired_messages import fold_expired
from recipes.pubsub.consumer_group.service_subscriber import ServiceSubscriber
from recipes.service.topics import subscription_record
from tests.recipes.pubsub.groups import KEYS, service
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio


async def expire(kv: Client, offset: int) -> None:
    [message] = await kv.range(KEYS.messages, prefix=True, min_mod_revision=offset, max_mod_revision=offset)
    await kv.revoke_lease(message.lease_id)


async def test_group_is_charged_only_with_messages_that_expired_after_its_creation(kv):
    before = await Topic(kv, "orders", keep_seconds=600).publish("expires before")
    after = await Topic(kv, "orders", keep_seconds=6000).publish("expires after")
    await expire(kv, before)
    await create_group(kv, KEYS, "billing", replay=True)
    assert await lost_by_group(kv, KEYS, ["billing"]) == {"billing": 0}
    await expire(kv, after)
    await fold_expired(kv, KEYS)
    assert await lost_by_group(kv, KEYS, ["billing"]) == {"billing": 1}


async def test_group_without_replay_exists_when_the_start_returns(kv, endpoint, namespace, monkeypatch):
    async def never_join(*_: object) -> None:
        pass

    async def handle(order: int) -> None:
        pass

    monkeypatch.setattr(subscription_record, "START_SECONDS", SECONDS_MAX)
    monkeypatch.setattr(ServiceSubscriber, "run_on", never_join)
    topic = Topic(kv, "orders")
    await topic.publish("before")
    async with service(endpoint, namespace, handle, 1, replay=False):
        await topic.publish("after")
    async with topic.consume("billing", shards=1) as member:
        assert (await member.next(SECONDS_MAX)).message.text == "after"
