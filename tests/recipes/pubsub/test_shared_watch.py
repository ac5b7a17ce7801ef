"""A client's subscribers of one topic share a watch, and stay independent of each other."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import FrozenInstanceError

import pytest

from recipes import Client, Resync, Topic
from recipes.pubsub import shared_watch
from recipes.testing import compact, drop_connection
from tests.recipes.pubsub.reading import SECONDS, texts
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


def running_watches(client: Client) -> int:
    return sum(not one.paused for one in client._core.watches._subscriptions)


async def test_subscribers_with_different_starts_share_one_watch_and_one_immutable_message(kv: Client) -> None:
    topic = Topic(kv, "orders")
    async with AsyncExitStack() as stack:
        subscribers = []
        for text in "abc":
            subscribers.append(await stack.enter_async_context(topic.subscribe()))
            await topic.publish(text)
        for subscriber, expected in zip(subscribers, ("abc", "bc", "c"), strict=True):
            assert await texts(subscriber, len(expected)) == list(expected)
        assert running_watches(kv) == 1
        subscribers.pop(0).close()
        drop_connection(kv)
        await topic.publish("[1]", headers={"tenant": "a"})
        first, second = [await subscriber.next(SECONDS) for subscriber in subscribers]
        assert first is second
        first.headers.clear()
        first.json().clear()
        with pytest.raises(FrozenInstanceError):
            first.value = b""
        assert (second.headers, second.json()) == ({"tenant": "a"}, [1])
    assert running_watches(kv) == 0


async def test_subscribers_of_different_topics_do_not_share(kv: Client) -> None:
    topics = Topic(kv, "a"), Topic(kv, "b")
    async with topics[0].subscribe() as first, topics[1].subscribe() as second:
        for topic in topics:
            await topic.publish(topic.name)
        assert await texts(first, 1) + await texts(second, 1) == ["a", "b"]


@pytest.mark.parametrize("limit", ["QUEUE_EVENTS_MAX", "QUEUE_BYTES_MAX", "UNREAD_BYTES_MAX"])
async def test_slow_subscriber_has_a_bounded_buffer_and_misses_nothing(
    kv: Client, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    topic = Topic(kv, "orders")
    async with topic.subscribe() as slow, topic.subscribe() as fast:
        with monkeypatch.context() as patch:
            patch.setattr(shared_watch, limit, 2 if limit == "QUEUE_EVENTS_MAX" else 2 * shared_watch.EVENT_BYTES)
            for text in "abcdef":
                await topic.publish(text)
                assert await texts(fast, 1) == [text]
        assert 0 < kv._core.watches.unread_bytes < 3 * shared_watch.EVENT_BYTES
        assert await texts(slow, 6) == list("abcdef")
        assert (running_watches(kv), kv._core.watches.unread_bytes) == (1, 0)


async def test_only_the_slow_subscriber_gets_a_gap(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_watch, "QUEUE_EVENTS_MAX", 2)
    topic = Topic(kv, "orders")
    async with topic.subscribe() as slow, topic.subscribe() as fast:
        for text in "abcd":
            await topic.publish(text)
            assert await texts(fast, 1) == [text]
        await topic.trim(keep=1)
        await compact(kv)
        assert await texts(slow, 2) == ["a", "b"]
        assert isinstance(await slow.next(SECONDS), Resync)
        await topic.publish("e")
        assert await texts(slow, 2) == ["d", "e"]
        assert await texts(fast, 1) == ["e"]


async def test_dropped_subscriber_releases_its_watch_and_its_messages(kv: Client) -> None:
    topic = Topic(kv, "orders")
    subscriber = await topic.subscribe().__aenter__()
    await topic.publish("unread")
    await eventually(lambda: kv._core.watches.unread_bytes)
    del subscriber
    await eventually(lambda: running_watches(kv) == kv._core.watches.unread_bytes == 0)


async def test_entering_a_started_subscriber_keeps_its_unread_messages(kv: Client) -> None:
    topic = Topic(kv, "orders")
    subscriber = await topic.subscribe().__aenter__()
    await topic.publish("a")
    async with subscriber:
        await topic.publish("b")
        assert await texts(subscriber, 1) == ["a"]


async def test_subscriber_whose_first_read_was_cancelled_does_not_replay_after_a_compaction(kv: Client) -> None:
    topic = Topic(kv, "orders")
    await topic.publish("old")
    subscriber = topic.subscribe()
    read = asyncio.create_task(subscriber.next())
    asyncio.get_running_loop().call_soon(read.cancel)
    await asyncio.wait([read])
    [watch] = kv._core.watches._subscriptions
    await eventually(lambda: watch.created)
    watch.pause()
    await topic.publish("new")
    await topic.publish("newer")
    await compact(kv)
    assert await texts(subscriber, 2) == ["new", "newer"]
    subscriber.close()
