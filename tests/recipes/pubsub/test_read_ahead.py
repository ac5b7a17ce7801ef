"""A replay requests its next page while the current one is handled, and stays exact whatever happens to that read."""

from __future__ import annotations

import asyncio
import dataclasses
import pickle

import pytest
import pytest_asyncio

from kvserver.proto.rpc_pb2 import TxnRequest
from recipes import Message, Resync, Topic
from recipes.errors import UnavailableError
from recipes.pubsub import subscriber as subscriber_module
from recipes.pubsub.subscriber import ReadAhead
from tests.recipes.pubsub.reading import texts
from tests.support.interceptor import intercept
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.asyncio

STORED = [str(number) for number in range(24)]

IN_SECOND_PAGE = 2
"""The first page delivers one message. The second delivers four, and is the first after which a replay reads ahead."""


class Pages:
    """Records a client's page reads, and holds back the response to the third."""

    def __init__(self) -> None:
        self.requested = 0
        self.is_read = asyncio.Event()
        self.may_respond = asyncio.Event()
        self.error = None
        self.third = None

    async def handle(self, request):
        reads = TxnRequest.FromString(request.message).success if request.name == "Txn" else ()
        if not any(read.request_range.min_mod_revision for read in reads):
            return await request.send()
        self.requested += 1
        if self.requested != 3:
            return await request.send()
        self.third = asyncio.current_task()
        response = await request.send()
        self.is_read.set()
        await self.may_respond.wait()
        if self.error is not None:
            raise self.error
        return response


@pytest_asyncio.fixture
async def producer(connect):
    topic = Topic(await connect(), "orders")
    for text in STORED:
        await topic.publish(text)
    return topic


@pytest.fixture
def pages(kv, producer, monkeypatch):
    monkeypatch.setattr(subscriber_module, "PAGE_MESSAGES_FIRST", 2)
    monkeypatch.setattr(subscriber_module, "PAGE_MESSAGES", 5)
    pages = Pages()
    intercept(monkeypatch, kv, pages.handle)
    return pages


@pytest_asyncio.fixture
async def replay(kv, pages):
    """A subscriber in its second page, whose third page has been read and is on its way."""
    async with Topic(kv, "orders").subscribe(replay=True) as subscriber:
        assert await texts(subscriber, 1) == STORED[:1]
        assert pages.requested == 1, "a subscriber that stops in its first page pays for no other"
        assert await texts(subscriber, 1) == STORED[1:2]
        assert pages.requested == 3, "the request must not wait for the caller to suspend"
        await asyncio.wait_for(pages.is_read.wait(), SECONDS_MAX)
        yield subscriber


async def test_each_page_is_read_once_and_a_fresh_read_precedes_the_watch(replay, pages, producer):
    pages.may_respond.set()
    assert await texts(replay, len(STORED) - IN_SECOND_PAGE) == STORED[IN_SECOND_PAGE:]
    assert pages.requested == 7
    await producer.publish("new")
    assert await texts(replay, 1) == ["new"]
    assert pages.requested == 8


async def test_early_request_is_flushed_before_the_caller_continues():
    flushed = []

    async def read():
        # A connection sends its requests in the next iteration of the event loop.
        asyncio.get_running_loop().call_soon(flushed.append, "request")
        return "page"

    ahead = ReadAhead()
    await ahead.start(read)
    assert flushed == ["request"]
    assert await ahead.take() == "page"


async def test_failed_early_read_is_repeated_without_a_warning(replay, pages, caplog):
    pages.error = UnavailableError("the connection broke")
    pages.may_respond.set()
    assert await texts(replay, len(STORED) - IN_SECOND_PAGE) == STORED[IN_SECOND_PAGE:]
    assert [record for record in caplog.records if record.levelname == "WARNING"] == []


async def test_timeout_while_the_page_is_on_its_way_loses_nothing(replay):
    await texts(replay, 3)
    with pytest.raises(TimeoutError):
        await replay.next(0.01)
    assert await texts(replay, len(STORED) - 5) == STORED[5:]


async def test_early_read_that_another_task_has_cancelled_is_repeated(replay, pages):
    pages.third.cancel()
    await asyncio.wait([pages.third])
    assert await texts(replay, len(STORED) - IN_SECOND_PAGE) == STORED[IN_SECOND_PAGE:]


async def test_closed_replay_leaves_no_task_and_delivers_nothing(replay, pages):
    replay.close()
    await eventually(pages.third.cancelled)
    assert [message async for message in replay.messages()] == []


async def test_replay_that_is_closed_while_it_waits_for_a_page_delivers_nothing(replay, pages):
    await texts(replay, 3)
    reading = asyncio.ensure_future(anext(replay, None))
    await eventually(lambda: replay._ahead._task is None)
    replay.close()
    pages.may_respond.set()
    assert await reading is None


async def test_trim_after_the_early_read_is_one_gap_behind_that_page(replay, pages, producer):
    await producer.trim(keep=2)
    pages.may_respond.set()
    assert await texts(replay, 7) == STORED[IN_SECOND_PAGE:9]
    assert isinstance(await replay.next(SECONDS_MAX), Resync)
    assert await texts(replay, 2) == STORED[-2:]


async def test_position_never_passes_an_undelivered_message(kv, pages, producer):
    pages.may_respond.set()
    offsets = [message.offset for message in await producer.messages()]
    delivered = []
    async with Topic(kv, "orders").subscribe(replay=True) as subscriber:

        async def read():
            while len(delivered) < len(STORED):
                delivered.append(await anext(subscriber))

        reader = asyncio.create_task(read())
        while not reader.done():
            assert sum(offset <= subscriber.position for offset in offsets) == len(delivered)
            await asyncio.sleep(0)
        await reader


async def test_concurrent_replays_keep_one_page_each(kv, pages):
    pages.may_respond.set()
    topic = Topic(kv, "orders")
    async with topic.subscribe(replay=True) as first, topic.subscribe(replay=True) as second:
        await texts(first, 1)
        await texts(second, IN_SECOND_PAGE)
        assert pages.requested == 3


async def test_replayed_message_is_an_ordinary_frozen_message(replay):
    message = await replay.next()
    assert message == Message("orders", message.id, message.offset, b"2") == pickle.loads(pickle.dumps(message))
    with pytest.raises(dataclasses.FrozenInstanceError):
        message.value = b""
