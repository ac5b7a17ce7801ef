"""What lasts through the loss of the cluster's leader: registrations, configurations, topics and their groups."""

from __future__ import annotations

import asyncio

import pytest

from recipes import HotConfig, Message, Registry, Topic
from recipes.testing import EmbeddedCluster

# All tests share one cluster, which the kv_cluster fixture heals for each test.

pytestmark = [pytest.mark.asyncio, pytest.mark.processes]

SECONDS = 60


async def test_recipes_survive_cluster_leader_loss(kv_cluster: EmbeddedCluster) -> None:
    leader = await asyncio.to_thread(kv_cluster.leader)
    changes: list[str] = []
    async with (
        kv_cluster.client(namespace="lost/", timeout=SECONDS) as kv,
        kv_cluster.client(namespace="lost/", timeout=SECONDS) as other,
        Registry(other).register("s", "a:1", ttl=60) as registration,
        Registry(kv).discover("s") as view,
        HotConfig(kv, "c", model=dict[str, int], default={}) as config,
        Topic(other, "orders").subscribe() as live,
        Topic(kv, "orders").consume("billing", shards=2, ttl=60) as group,
    ):
        await view.wait_for(timeout=SECONDS)
        view.on_change(lambda change: changes.append(change.kind))
        offsets = []
        for number in range(20):
            if number == 10:
                await asyncio.to_thread(leader.kill)
            offsets.append(await Topic(kv, "orders").publish(str(number), key="same"))
        assert offsets == sorted(set(offsets))
        for number in range(20):
            message = await live.next(SECONDS)
            assert isinstance(message, Message)
            assert (message.text, message.offset) == (str(number), offsets[number])
            async with await group.next(timeout=SECONDS) as handled:
                assert handled == message
        version = await config.store.publish('{"size": 2}', timeout=SECONDS)
        await config.wait_for(lambda now: now == {"size": 2}, timeout=SECONDS)
        assert config.version == version
        await registration.update(address="b:1", timeout=SECONDS)
        await view.wait_for(lambda view: view.pick().address == "b:1", timeout=SECONDS)
        assert changes == ["changed"]
