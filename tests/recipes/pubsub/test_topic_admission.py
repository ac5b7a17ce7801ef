"""What each way to publish counts towards a topic's limit, and what a full topic still accepts."""

from __future__ import annotations

import math
from unittest.mock import AsyncMock, Mock

import pytest

from recipes import Client, Put, Topic, TopicFullError
from recipes._core.backlogs import limit
from recipes._core.backlogs.limit import BacklogLimit
from recipes._core.handlers.backpressure import Refusal
from recipes.pubsub import topic as topic_module
from recipes.pubsub.consumer_group.dead_letters import DeadLetters
from recipes.pubsub.txn_writes import TopicWrites
from tests.recipes.pubsub.groups import KEYS, commit_prepared
from tests.support.clock import NEVER
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]

HEADERS = {"tenant": "a" * 50}

# A new client may publish a little without a check, so the message has to exceed that amount.
MESSAGE = b"x" * 10_000


async def publish_in_txn(topic: Topic) -> None:
    writes = await TopicWrites.begin(topic)
    await topic._client.txn(then=[writes.add(MESSAGE, None, id, HEADERS) for id in ("first", "second")])
    await writes.committed()


async def hand_off(topic: Topic, id: str | None = None) -> None:
    await commit_prepared(topic._client, [await topic.prepare_publish_many([MESSAGE] * 2, id=id, headers=HEADERS)])


WRITES = {
    "publish": lambda topic: topic.publish_many([MESSAGE] * 2, headers=HEADERS),
    "handoff": hand_off,
    "txn": publish_in_txn,
}


def make_full(backlog: BacklogLimit, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a backlog the result of a check that has found it full, and keep it from checking again."""
    monkeypatch.setattr(BacklogLimit, "refresh", AsyncMock(return_value=False))
    monkeypatch.setattr(limit, "PATIENCE_SECONDS", 0)
    backlog._conclude("it is full", 10)
    monkeypatch.setattr(backlog, "_conclude", Mock())


def record_waits(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Return a list that records whether each refused write was willing to wait. No write really waits."""
    waits = []
    stopped = limit.now()
    monkeypatch.setattr(limit, "now", lambda: stopped)
    monkeypatch.setattr(limit, "PATIENCE_SECONDS", NEVER)
    monkeypatch.setattr(Refusal, "wait", AsyncMock(side_effect=lambda may_wait: waits.append(may_wait())))
    return waits


@pytest.mark.parametrize("credit", ["plenty", "spent"])
@pytest.mark.parametrize("way", WRITES)
async def test_messages_are_counted_once_with_their_metadata(kv: Client, way: str, credit: str) -> None:
    topic = Topic(kv, "orders")
    backlog = topic._retention.backlog
    await backlog.gauge.ask(kv)
    if credit == "spent":
        backlog.gauge.unchecked = backlog.gauge.credit
    await WRITES[way](topic)
    size = sum(len(message.value) + len(message._metadata) for message in await topic.messages())
    assert (backlog.state.items, backlog.state.size) == (2, size)
    assert way == "txn" or backlog.state.written_at > -math.inf


async def test_txn_that_has_committed_is_counted_although_the_topic_has_become_full(kv: Client, monkeypatch) -> None:
    topic = Topic(kv, "orders")
    writes = await TopicWrites.begin(topic)
    writes.add(MESSAGE, None, "row", {})
    make_full(topic._retention.backlog, monkeypatch)
    await writes.committed()
    assert topic._retention.backlog.state.items == 1


@pytest.mark.parametrize("way", WRITES)
async def test_full_topic_refuses_messages_and_lets_all_but_the_sender_of_a_txn_wait(kv: Client, monkeypatch, way):
    topic = Topic(kv, "orders")
    await topic.publish("earlier")
    make_full(topic._retention.backlog, monkeypatch)
    waits = record_waits(monkeypatch)
    with pytest.raises(TopicFullError):
        await WRITES[way](topic)
    assert (waits, len(await topic.messages())) == ([way != "txn"], 1)


@pytest.mark.parametrize("headers", [None, HEADERS])
async def test_full_topic_accepts_a_repeated_id_but_no_new_one(kv: Client, monkeypatch, headers) -> None:
    topic = Topic(kv, "orders")
    offset = await topic.publish(MESSAGE, id="order", headers=headers)
    make_full(topic._retention.backlog, monkeypatch)
    assert await topic.publish(MESSAGE, id="order", headers=headers) == offset
    with pytest.raises(TopicFullError):
        await topic.publish(MESSAGE, id="new", headers=headers)


async def test_receipt_of_a_trimmed_handoff_admits_only_a_repeated_handoff(kv: Client, monkeypatch) -> None:
    topic = Topic(kv, "orders")
    await kv.txn(then=[await topic.prepare_publish_many([MESSAGE] * 2, id="order", headers=HEADERS)])
    await kv.delete(KEYS.messages, prefix=True)
    make_full(topic._retention.backlog, monkeypatch)
    with pytest.raises(TopicFullError):
        await topic.publish_many([MESSAGE] * 2, id="order", headers=HEADERS)
    await hand_off(topic, id="order")
    assert await topic.messages() == []


async def test_publisher_that_finds_the_full_key_gives_its_check_half_of_the_timeout(kv: Client, monkeypatch) -> None:
    topic = Topic(kv, "orders")
    await kv.put(KEYS.full, "")
    stopped = topic_module.now()
    refresh = AsyncMock(return_value=False)
    monkeypatch.setattr(topic_module, "now", lambda: stopped)
    monkeypatch.setattr(BacklogLimit, "refresh", refresh)
    await topic.publish("small", timeout=600)
    refresh.assert_any_await(stopped + 300, always=True)


@pytest.mark.parametrize("has_credit", [False, True])
async def test_dead_letters_are_counted_once_and_never_wait_for_room(kv: Client, monkeypatch, has_credit) -> None:
    dead_letters = DeadLetters(kv, KEYS, "billing")
    backlog = dead_letters._limit
    if has_credit:
        await backlog.gauge.ask(kv)
    letters = [Put("first", MESSAGE), Put("second", MESSAGE)]
    assert await dead_letters.has_room(letters, backlog.gauge.revision)
    assert (backlog.state.items, backlog.state.size) == (2, 2 * len(MESSAGE))
    make_full(backlog, monkeypatch)
    waits = record_waits(monkeypatch)
    assert not await dead_letters.has_room(letters, revision=77)
    assert (waits, backlog.gauge.revision) == ([False], 77)


async def test_dead_letter_without_room_is_postponed_and_its_message_stays_pending(kv: Client, monkeypatch) -> None:
    monkeypatch.setattr(DeadLetters, "has_room", AsyncMock(return_value=False))
    topic = Topic(kv, "orders")
    await topic.publish("fails")
    async with topic.consume("billing", shards=1, max_tries=1) as member:
        await (await member.next()).nack()
        [shard] = member._working
        await eventually(lambda: shard._backlog.postponed)
        assert shard._backlog.has_too_many_letters
        assert await member.dead_letters() == []
    async with topic.consume("billing", shards=1) as successor:
        assert (await successor.next(SECONDS_MAX)).message.text == "fails"
