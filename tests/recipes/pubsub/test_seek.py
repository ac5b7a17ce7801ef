"""Moving a stopped consumer group to another offset."""

from __future__ import annotations

import pytest

from recipes import Client, InUseError, RecipeError, Topic
from recipes.pubsub.consumer_group.admin.seek import seek
from tests.recipes.pubsub.groups import KEYS, publish, take
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio


async def test_seek_replays_and_skips_what_it_reports(kv: Client) -> None:
    topic = Topic(kv, "orders")
    offsets = await publish(kv, range(10))
    async with topic.consume("billing") as member:
        await take(member, 10)
    offsets += await publish(kv, range(10, 15))
    await topic.trim(through=offsets[1])
    assert await seek(kv, KEYS, "billing", offsets[7]) == (3, 0)
    assert await seek(kv, KEYS, "billing", offsets[12]) == (0, 5)
    assert await seek(kv, KEYS, "billing", "newest") == (0, 3)
    await publish(kv, range(15, 16))
    async with topic.consume("billing") as member:
        assert await take(member, 1) == [15]
    assert await seek(kv, KEYS, "billing", "oldest") == (14, 0)
    async with topic.consume("billing") as member:
        assert sorted(await take(member, 14)) == list(range(2, 16))
        assert member.last_gap is None


async def test_seek_rejects_an_unknown_group_running_members_and_a_future_offset(kv: Client) -> None:
    with pytest.raises(RecipeError, match="has no consumer group 'billing'"):
        await seek(kv, KEYS, "billing", "oldest")
    async with Topic(kv, "orders").consume("billing"):
        with pytest.raises(InUseError, match="stop them"):
            await seek(kv, KEYS, "billing", "oldest")
    with pytest.raises(RecipeError, match="in the future"):
        await seek(kv, KEYS, "billing", 10**15)
    assert await seek(kv, KEYS, "billing", "newest") == (0, 0)


async def test_message_that_is_both_replayed_and_revived_is_committed(kv: Client) -> None:
    await publish(kv, range(1))
    member = Topic(kv, "orders").consume("billing", shards=1)
    async with member:
        await (await member.next(timeout=SECONDS_MAX)).reject()
    assert await member.retry() == 1
    assert await seek(kv, KEYS, "billing", "oldest") == (1, 0)
    async with member:
        assert await take(member, 2) == [0, 0]
    assert await seek(kv, KEYS, "billing", "newest") == (0, 0)
