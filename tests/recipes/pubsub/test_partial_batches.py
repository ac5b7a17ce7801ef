"""A consumer group's progress within a batch, whose messages share an offset."""

from __future__ import annotations

import pytest

from recipes import Client, Topic
from recipes.ctl.inventory.backlogs.topics import lost_by_group, read_groups
from recipes.pubsub.consumer_group.admin.seek import seek
from recipes.pubsub.consumer_group.offsets import PARTIAL_BATCHES_MAX, ShardProgress
from tests.recipes.pubsub.groups import COUNT, KEYS, take

pytestmark = pytest.mark.asyncio


async def handle_three_of_five(kv: Client) -> Topic:
    topic = Topic(kv, "orders")
    await topic.publish_many(list("01234"), key="customer")
    async with topic.consume("billing", shards=2) as member:
        await take(member, 3)
    return topic


@pytest.mark.parametrize("shards", [1, 2, 3])
async def test_next_owner_resumes_within_the_batch(kv: Client, shards: int) -> None:
    topic = await handle_three_of_five(kv)
    await kv.delete(COUNT)
    async with topic.consume("billing", shards=shards) as member:
        assert await take(member, 2) == [3, 4]
    assert await seek(kv, KEYS, "billing", "oldest") == (5, 0)


async def test_only_unhandled_messages_count_as_waiting_and_skipped(kv: Client) -> None:
    await handle_three_of_five(kv)
    (group,) = await read_groups(kv, KEYS)
    assert group.state.waiting == 2
    assert await seek(kv, KEYS, "billing", "newest") == (0, 2)


async def test_only_unhandled_messages_count_as_lost(kv: Client) -> None:
    topic = await handle_three_of_five(kv)
    async with topic.consume("billing", shards=2) as member:
        delivery = await member.next(60)
        await topic.trim(keep=0)
        assert await lost_by_group(kv, KEYS, ["billing"]) == {"billing": 2}
        await delivery.ack()
        await (await member.next(60)).nack(delay=600)
    assert await lost_by_group(kv, KEYS, ["billing"]) == {"billing": 1}


async def test_record_ends_at_the_first_batch_beyond_the_limit_so_that_repeats_stay_in_order() -> None:
    offsets = range(1, PARTIAL_BATCHES_MAX + 2)
    done = {offset: {"id-00", "id-02"} for offset in offsets}
    stored = ShardProgress.decode(ShardProgress(0, offsets, offsets[-1] + 5, done=done).encode())
    assert [stored.has_handled(1, f"id-0{place}") for place in range(3)] == [True, False, True]
    assert not stored.has_handled(offsets[-1], "id-00")
    assert not stored.has_handled(offsets[-1] + 1)
