"""An operator's request still gets its true outcome if the store is compacted before its watch begins."""

from __future__ import annotations

import pytest

from recipes import Client, Registry, Status, Topic
from recipes.client.txn import Put
from recipes.ctl.operations import instance_status
from recipes.pubsub.consumer_group.admin.steering import SkipOutcome, pause_group, skip_message
from recipes.pubsub.keys import TopicKeys
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


def compact_after_requests(client: Client, other: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the revisions of a client's next few responses too old to watch from."""
    remaining = iter(range(8))

    def compacting(method):
        async def call(self, *args, **kwargs):
            result = await method(self, *args, **kwargs)
            if self is client and next(remaining, None) is not None:
                await other.put("unrelated", "")
                await other.compact((await other.txn(then=[Put("unrelated", "")])).revision)
            return result

        return call

    monkeypatch.setattr(Client, "txn", compacting(Client.txn))
    monkeypatch.setattr(Client, "range", compacting(Client.range))


async def test_skip_and_pause_survive_a_compaction(kv, connect, monkeypatch):
    monkeypatch.setattr("recipes.pubsub.consumer_group.admin.steering.SKIP_SECONDS", 0.5)
    operator = await connect()
    topic = Topic(kv, "orders")
    await topic.publish("a")
    async with topic.consume("billing", shards=1, ttl=600) as member:
        # The skip below has to wait until this delivery is settled.
        delivery = await member.next()
        compact_after_requests(operator, kv, monkeypatch)
        assert await pause_group(operator, TopicKeys("orders"), "billing") is None
        skipped = await skip_message(operator, TopicKeys("orders"), "billing", delivery.message.id)
        assert skipped.outcome is SkipOutcome.PENDING
        await delivery.nack("failed")
        await eventually(member.dead_letters)


@pytest.mark.parametrize("is_running", [True, False])
async def test_drain_survives_a_compaction_and_does_not_take_it_for_a_response(kv, connect, monkeypatch, is_running):
    monkeypatch.setattr(instance_status, "RESPONSE_SECONDS_MAX", 60 if is_running else 0.5)
    operator = await connect()
    async with Registry(kv).register("web", "10.0.0.5:80", instance_id="running", ttl=600):
        await kv.put("services/web/stalled", (await kv.get("services/web/running")).value)
        compact_after_requests(operator, kv, monkeypatch)
        instance = "running" if is_running else "stalled"
        assert await instance_status.set_status(operator, "web", instance, Status.DRAINING) is is_running
