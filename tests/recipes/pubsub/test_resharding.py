"""A consumer group changes its number of shards."""

from __future__ import annotations

import asyncio
import random
import re
from contextlib import AsyncExitStack

import pytest

from recipes import Client, SizeConflictError, Topic
from recipes.pubsub.consumer_group import shard_count
from recipes.pubsub.consumer_group.layout import read_layout
from recipes.pubsub.consumer_group.losses.lost_messages import group_progress, unhandled_among
from recipes.pubsub.consumer_group.offsets import ShardProgress
from recipes.pubsub.consumer_group.shard_count import _merge, reshard
from tests.recipes.leases import revoke_unannounced
from tests.recipes.pubsub.groups import COUNT, KEYS, causes, publish, service, take, wait_for_shards
from tests.recipes.unreliable import lose_response
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.guarantee, pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def ignore(order: int) -> None:
    pass


async def waiting(kv: Client) -> set[int]:
    shards = (await group_progress(kv, KEYS))["billing"]
    return {int(item.value) for item in unhandled_among(KEYS, shards, await kv.range(KEYS.messages, prefix=True))}


async def store_random_progress(kv: Client) -> None:
    """Store eight shards at different offsets, as 0.6.0 writes them."""
    rng = random.Random(1)
    offsets = await publish(kv, range(80))
    await kv.put(KEYS.group("billing") + "begin", "oldest")
    await kv.put(COUNT, "8")
    for number in range(8):
        *left, through = sorted(rng.sample(offsets, 4))
        first, end = KEYS.span(number, 8)
        own = {item.mod_revision for item in await kv.range(first, range_end=end)}
        record = ShardProgress(left[0] - 1, sorted(own.intersection(left)), through)
        await kv.put(KEYS.shard("billing", number), record.encode())


@pytest.mark.parametrize("counts", [(16, 4), (3, 7, 1), pytest.param((4096, 2), marks=pytest.mark.slow)])
async def test_conversion_keeps_exactly_the_waiting_messages(kv: Client, counts: tuple[int, ...]) -> None:
    await store_random_progress(kv)
    before = await waiting(kv)
    assert 0 < len(before) < 80
    for count in counts:
        assert await reshard(kv, await read_layout(kv, KEYS, "billing"), count)
        assert await waiting(kv) == before
        assert (await kv.range(KEYS.group("billing") + "shards/", prefix=True, count_only=True)).count == count


async def test_merge_repeats_messages_if_too_many_are_pending(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard_count, "LEFT_MAX", 2)
    await store_random_progress(kv)
    before = await waiting(kv)
    assert await reshard(kv, await read_layout(kv, KEYS, "billing"), 1)
    assert await waiting(kv) > before


@pytest.mark.parametrize("key", [COUNT, KEYS.shard("billing", 3), KEYS.partitions("billing") + "claims/3/late"])
async def test_conversion_is_rejected_after_a_concurrent_change(kv: Client, key: str) -> None:
    await store_random_progress(kv)
    layout = await read_layout(kv, KEYS, "billing")
    await kv.put(key, "8")
    assert not await reshard(kv, layout, 16)
    assert (await kv.get(COUNT)).text == "8"


async def test_following_the_advice_of_a_size_conflict_loses_nothing(kv: Client) -> None:
    topic = Topic(kv, "orders")
    await publish(kv, range(60))
    async with topic.consume("billing") as member:
        handled = await take(member, 30)
    with pytest.raises(SizeConflictError) as conflict:
        await topic.consume("billing", shards=16).open()
    await kv.delete(re.search(r"delete the key '([^']+)'", str(conflict.value))[1])
    assert len(await waiting(kv)) == 30, "publishers must not trim them as handled"
    async with topic.consume("billing", shards=16) as member:
        handled += await take(member, 30)
    assert sorted(handled) == list(range(60))


async def test_records_of_an_unknown_layout_restart_at_their_lowest_offset(kv: Client) -> None:
    await store_random_progress(kv)
    before = await waiting(kv)
    await kv.delete(COUNT)
    async with Topic(kv, "orders").consume("billing", shards=3):
        assert await waiting(kv) > before


async def test_record_of_another_layout_is_never_applied(kv: Client) -> None:
    offsets = await publish(kv, range(10))
    await kv.put(COUNT, "1")
    await kv.put(KEYS.shard("billing", 0), ShardProgress(offsets[-1], shards=8).encode())
    async with Topic(kv, "orders").consume("billing", shards=1) as member:
        assert sorted(await take(member, 10)) == list(range(10))


@pytest.mark.parametrize("old_member", ["service", "bare"])
async def test_conversion_waits_for_old_members_and_reports_them(
    kv: Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch, old_member: str
) -> None:
    monkeypatch.setattr(shard_count, "REPORT_SECONDS", 0)
    bare = Topic(kv, "orders").consume("billing", shards=2)
    old = bare if old_member == "bare" else service(endpoint, namespace, ignore, 2)
    async with AsyncExitStack() as stack:
        async with old:
            await wait_for_shards(kv, 2)
            new = await stack.enter_async_context(service(endpoint, namespace, ignore, 4))
            await eventually(lambda: causes(new, "resharding_blocked"))
            assert "from 2 to 4 shards waits for 1 of 2 members" in causes(new, "resharding_blocked")[0]
            assert (await kv.get(COUNT)).text == "2"
        await wait_for_shards(kv, 4)
        await eventually(lambda: not new.health().problems)


async def test_service_without_a_declaration_keeps_the_stored_shards(kv: Client, endpoint: str, namespace: str) -> None:
    for declared, stored in ((3, 3), (None, 3), (2, 2)):
        async with service(endpoint, namespace, ignore, declared):
            await wait_for_shards(kv, stored)


async def test_conversion_survives_a_lost_response(
    kv: Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store_random_progress(kv)
    before = await waiting(kv)
    handled = []

    async def handle(order: int) -> None:
        handled.append(order)

    lost = lose_response(monkeypatch, b'"shards": 3', lambda deliver: deliver())
    async with service(endpoint, namespace, handle, 3):
        await eventually(lambda: set(handled) >= before)
    assert lost
    assert sorted(handled) == sorted(before)


async def test_group_resumes_if_a_member_does_not_release_its_shard(
    kv: Client, endpoint: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_count, "PAUSE_SECONDS_MAX", 0)
    monkeypatch.setattr(shard_count, "RETRY_SECONDS", 0.5)
    await kv.put(COUNT, "2")
    lease = await kv.grant_lease(600)
    await kv.put(KEYS.partitions("billing") + "claims/0/stuck", "", lease=lease)
    await publish(kv, range(10))
    handled = asyncio.Event()

    async def handle(order: int) -> None:
        handled.set()

    async with service(endpoint, namespace, handle, 4) as svc:
        await eventually(handled.is_set)
        assert "has not released its shards" in causes(svc, "resharding_blocked")[0]
        monkeypatch.setattr(shard_count, "PAUSE_SECONDS_MAX", SECONDS_MAX)
        await revoke_unannounced(kv, lease)
        await wait_for_shards(kv, 4)
        assert not svc.health().problems


async def test_merged_shard_commits_the_offset_just_before_its_oldest_pending_message(kv: Client) -> None:
    parts = {KEYS.span(0, 2): ShardProgress(4, (5, 9), 12), KEYS.span(1, 2): ShardProgress(6, (7,), 12)}
    merged = await _merge(kv, KEYS, parts)
    assert (merged.offset, list(merged.left), merged.through) == (4, [5, 7, 9], 12)
