"""The requests with which a member claims and starts its shards."""

from __future__ import annotations

import asyncio

import pytest

from recipes import SizeConflictError, Topic
from recipes.pubsub.consumer_group import shard_count
from recipes.pubsub.consumer_group.layout import read_layout
from tests.recipes.pubsub.groups import COUNT, KEYS, publish, take, wait_for_shards
from tests.recipes.unreliable import lose_response
from tests.support.interceptor import intercept
from tests.support.waiting import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

CLAIMS = KEYS.partitions("billing") + "claims/"
RECORDS = KEYS.group("billing") + "shards/"
REVIVED = KEYS.dead_letters("billing")[2]


@pytest.mark.parametrize(("shards", "most"), [(8, 4), (200, 34)])
async def test_free_shards_are_claimed_loaded_and_read_together(kv, monkeypatch, shards, most):
    parts = [text.encode() for text in (CLAIMS, RECORDS, REVIVED, KEYS.floor)]
    last_revived = REVIVED.encode() + KEYS.span(shards - 1, shards)[0].removeprefix(KEYS.messages.encode())
    last_record = KEYS.shard("billing", shards - 1).encode()
    sent = []

    async def record(request):
        response = await request.send()
        if any(part in request.message for part in parts):
            sent.append(request.message)
        return response

    def has_started():
        has_read = any(last_revived in message for message in sent)
        return has_read and any(last_record in message and CLAIMS.encode() in message for message in sent)

    # Create the group first, because that reads the same keys.
    async with Topic(kv, "orders").consume("billing", shards=shards):
        await wait_for_shards(kv, shards)
    intercept(monkeypatch, kv, record)
    async with Topic(kv, "orders").consume("billing", shards=shards):
        await eventually(has_started)
        assert len(sent) <= most


@pytest.mark.parametrize("key", [CLAIMS + "7/", RECORDS + "0007\x12"], ids=["claims", "records"])
@pytest.mark.parametrize("is_applied", [True, False])
async def test_member_starts_all_shards_after_a_lost_response(kv, monkeypatch, key, is_applied):
    await publish(kv, range(40))
    lost = lose_response(monkeypatch, key.encode(), lambda deliver: deliver() if is_applied else asyncio.sleep(0))
    async with Topic(kv, "orders").consume("billing") as member:
        assert sorted(await take(member, 40)) == list(range(40))
        await wait_for_shards(kv, 8)
        # Deliver the request again, as a slow network could.
        await lost[0]()
        assert len(await kv.range(CLAIMS, prefix=True)) == 8
    assert not await kv.range(CLAIMS, prefix=True)


async def test_shard_that_is_still_claimed_does_not_delay_the_free_ones(kv):
    lease_id = await kv.grant_lease(600)
    await kv.put(CLAIMS + "0/earlier", "", lease=lease_id)

    async def has_started(shards):
        return [int(item.key.removeprefix(RECORDS)) for item in await kv.range(RECORDS, prefix=True)] == shards

    async with Topic(kv, "orders").consume("billing", shards=4):
        await eventually(lambda: has_started([1, 2, 3]))
        await kv.revoke_lease(lease_id)
        await eventually(lambda: has_started([0, 1, 2, 3]))


async def test_only_the_first_pages_of_messages_are_merged(kv, monkeypatch):
    await publish(kv, range(120))
    pages = []

    async def record(request):
        pages.append(request.message.count(KEYS.buckets.encode()))
        return await request.send()

    intercept(monkeypatch, kv, record)
    async with Topic(kv, "orders").consume("billing") as member:
        await take(member, 120)
    assert [count for count in pages if count > 1] == [8]


async def test_first_member_does_not_overwrite_a_number_of_shards_that_was_just_stored(kv, monkeypatch):
    async def read_before_another_member_stores(*arguments):
        layout = await read_layout(*arguments)
        await kv.put(COUNT, "4")
        return layout

    monkeypatch.setattr(shard_count, "read_layout", read_before_another_member_stores)
    with pytest.raises(SizeConflictError):
        await Topic(kv, "orders").consume("billing", shards=8).open()


async def test_number_of_shards_that_was_deleted_from_a_running_group_is_restored(kv):
    topic = Topic(kv, "orders")
    async with topic.consume("billing", shards=4):
        await wait_for_shards(kv, 4)
        await kv.delete(COUNT)
        with pytest.raises(SizeConflictError):
            await topic.consume("billing", shards=8).open()
        assert (await kv.get(COUNT)).text == "4"
