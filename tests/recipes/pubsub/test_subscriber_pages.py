"""How a subscriber replays a topic: the sizes of its pages, its offset on the way, and the change to a watch."""

from __future__ import annotations

import pytest

from kvserver.proto.rpc_pb2 import TxnRequest
from recipes import Resync, Topic
from recipes.pubsub import subscriber as subscriber_module
from recipes.pubsub.subscriber import PAGE_GROWTH_MAX, PAGE_MESSAGES_FIRST
from tests.recipes.pubsub.test_topic import texts
from tests.support.interceptor import intercept
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.asyncio

FIRST = PAGE_MESSAGES_FIRST


@pytest.fixture
def page_limits(kv, monkeypatch):
    """The limit of each page that ``kv`` has read."""
    limits = []

    async def record(request):
        if request.name == "Txn":
            reads = [one.request_range for one in TxnRequest.FromString(request.message).success]
            limits.extend(read.limit for read in reads if read.min_mod_revision)
        return await request.send()

    intercept(monkeypatch, kv, record)
    return limits


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, [FIRST, FIRST * PAGE_GROWTH_MAX]),
        ({"PAGE_MESSAGES": 20}, [FIRST, 20, 20]),
        ({"PAGE_BYTES": 100}, [FIRST, 10, 10, 10]),
        ({"PAGE_BYTES": 1}, [FIRST, *[1] * 25]),
    ],
    ids=["growth", "limit on messages", "limit on bytes", "messages that exceed a page"],
)
async def test_pages_grow_within_their_limits_and_then_a_watch_takes_over(
    kv, connect, page_limits, monkeypatch, settings, expected
):
    for name, value in settings.items():
        monkeypatch.setattr(subscriber_module, name, value)
    producer = Topic(await connect(), "orders")
    stored = [f"{number:010d}" for number in range(40)]
    for text in stored:
        await producer.publish(text)
    async with Topic(kv, "orders").subscribe(replay=True) as subscriber:
        assert await texts(subscriber, len(stored)) == stored
        await producer.publish("new")
        assert await texts(subscriber, 1) == ["new"]
    assert page_limits == expected


@pytest.mark.parametrize("options", [{"replay": True}, {"last": 2}])
async def test_offset_that_is_saved_inside_the_first_batch_resumes_without_a_gap(kv, options):
    topic = Topic(kv, "orders")
    await topic.publish("trimmed")
    batch = await topic.publish_many(["one", "two"])
    assert await topic.trim(keep=2) == 1
    async with topic.subscribe(**options) as subscriber:
        assert await texts(subscriber, 1) == ["one"]
        saved = subscriber.offset
    async with topic.subscribe(after=saved) as subscriber:
        assert await texts(subscriber, 2) == ["one", "two"]
        assert (subscriber.offset, subscriber.last_gap) == (batch, None)


async def test_offset_from_another_store_is_dropped_with_the_gap_notice(kv):
    topic = Topic(kv, "orders")
    foreign = await topic.publish("only") + 10**9
    async with topic.subscribe(after=foreign) as subscriber:
        assert await subscriber.next(SECONDS_MAX) == subscriber.last_gap == Resync(foreign, trimmed=0)
        assert subscriber.offset == subscriber.position == 0


async def test_subscriber_that_is_closed_while_it_reads_its_last_page_starts_no_watch(kv, monkeypatch):
    subscriber = Topic(kv, "orders").subscribe(replay=True)

    async def close_first(request):
        subscriber.close()
        return await request.send()

    intercept(monkeypatch, kv, close_first)
    with pytest.raises(StopAsyncIteration):
        await subscriber.next(SECONDS_MAX)
    assert subscriber._inbox is None
