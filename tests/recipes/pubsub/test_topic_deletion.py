"""Deleting a topic or a consumer group: everything it stored, and nothing else."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.errors import Code
from recipes import Client, ClientError, InUseError, Message, Partitioner, Queue, Topic
from tests.recipes.conftest import Connect
from tests.support.interceptor import Request, intercept

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SECONDS = 60


async def keys(kv: Client) -> set[str]:
    return {item.key for item in await kv.range("", prefix=True, keys_only=True)}


async def use(kv: Client, name: str, group: str) -> None:
    """Leave a key of every kind behind."""
    topic = Topic(kv, name, keep_messages=2)
    await topic.publish("revived")
    await topic.publish(bytes([200]) * 300_000)
    async with topic.consume(group, shards=1) as member:
        await (await member.next(timeout=SECONDS)).reject()
        await (await member.next(timeout=SECONDS)).reject()
    await member.retry((await member.dead_letters())[0].message.id)
    await Queue(kv, f"on_dead_letter.{name}@{group}").put("a pending call")
    for number in range(3):
        await topic.publish(str(number))


async def test_topic_delete_removes_all_its_keys_and_no_others(kv: Client) -> None:
    await use(kv, "orders2", "billing")
    await use(kv, "orders@eu", "billing")
    await (await Partitioner(kv, "orders@home", 1).open()).close()
    neighbours = await keys(kv)
    await use(kv, "orders", "billing")
    await Topic(kv, "orders", keep_seconds=3600).publish("its lease goes too")
    stored = await keys(kv) - neighbours
    assert len({key.partition("/")[0] for key in stored}) == 9
    assert await Topic(kv, "orders").delete() == len(stored)
    assert await keys(kv) == neighbours
    assert await Topic(kv, "orders").delete() == 0


async def test_consumer_group_delete_keeps_its_topic_and_other_groups(kv: Client) -> None:
    await use(kv, "orders", "billing")
    topic = Topic(kv, "orders")
    await (await topic.consume("billing2").open()).close()
    before = await keys(kv)
    stored = {key for key in before if "billing/" in key}
    assert await topic.consume("billing").delete() == len(stored)
    assert await keys(kv) == before - stored
    # The name now creates a new group, which may have a different number of shards.
    async with topic.consume("billing", shards=2) as member:
        assert (await member.next(timeout=SECONDS)).message.text in "12"


async def test_topic_delete_removes_more_groups_than_fit_in_one_txn(kv: Client) -> None:
    for number in range(130):
        await asyncio.gather(
            kv.put(f"topics.groups/orders/{number}/begin", "oldest"),
            kv.put(f"partitions/orders@{number}/count", "8"),
            kv.put(f"queues/on_dead_letter.orders@{number}/skip", "1"),
        )
    member = await Topic(kv, "orders").consume("zz").open()
    with pytest.raises(InUseError):
        await Topic(kv, "orders").delete()
    await member.close()
    stored = await keys(kv)
    assert len(stored) >= 262
    assert await Topic(kv, "orders").delete() == len(stored)
    assert not await keys(kv)


async def test_interrupted_topic_delete_keeps_the_messages_and_can_be_repeated(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes.pubsub.topic.DELETED_GROUPS", 1)
    topic = Topic(kv, "orders")
    for group in ("audit", "billing"):
        await (await topic.consume(group, shards=1).open()).close()
    await topic.publish("kept")

    async def fail_second_group(request: Request) -> bytes:
        if b"on_dead_letter.orders@billing" in request.message:
            raise ClientError(Code.INTERNAL, "interrupted")
        return await request.send()

    with monkeypatch.context() as patch:
        intercept(patch, kv, fail_second_group)
        with pytest.raises(ClientError, match="interrupted"):
            await topic.delete()
    assert [message.text for message in await topic.messages()] == ["kept"]
    await topic.delete()
    assert not await keys(kv)


@pytest.mark.parametrize("what", ["topic", "group"])
async def test_running_group_members_block_delete_and_survive_a_forced_one(
    kv: Client, connect: Connect, what: str
) -> None:
    topic = Topic(kv, "orders")
    doomed = topic if what == "topic" else topic.consume("billing")
    handled: asyncio.Queue[Message] = asyncio.Queue()
    member = Topic(await connect(), "orders").consume("billing", shards=2)
    running = asyncio.create_task(member.run(handled.put))
    await topic.publish("before")
    await asyncio.wait_for(handled.get(), SECONDS)
    with pytest.raises(InUseError, match="running consumers"):
        await doomed.delete()
    assert len(await topic.messages()) == 1
    assert await doomed.delete(force=True) > 0
    async with asyncio.timeout(SECONDS):
        while len(await kv.range("topics.groups/orders/billing/shards/", prefix=True)) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await topic.publish("after")
        while (await handled.get()).text != "after":
            pass
    member.stop()
    await running


async def test_publisher_continues_after_topic_deletion_without_a_false_gap(kv: Client, connect: Connect) -> None:
    topic = Topic(await connect(), "orders", keep_seconds=3600)
    before = await topic.publish("before")
    await Topic(kv, "orders").delete()
    await topic.publish("after")
    async with topic.subscribe(after=before) as subscriber:
        assert isinstance(await subscriber.next(SECONDS), Message)
    await topic.delete()
