"""Where a group starts if its creation was delayed by an outage."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from recipes import Client, Topic
from recipes._core import metadata
from recipes.pubsub.consumer_group import creation
from recipes.pubsub.consumer_group.creation import create_group
from recipes.pubsub.consumer_group.layout import parse_start
from tests.recipes.pubsub.groups import KEYS

pytestmark = [pytest.mark.asyncio, pytest.mark.one_server_suffices]

START = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.fixture
def publish_at(kv, monkeypatch):
    """Publishes a message whose time is some seconds after the start, and returns its offset."""
    topic = Topic(kv, "orders")

    async def publish(seconds: int) -> int:
        time = START + timedelta(seconds=seconds)
        with monkeypatch.context() as patch:
            patch.setattr(metadata, "now_ms", lambda: int(time.timestamp()) * 1000)
            return await topic.publish("order", key="customer")

    return publish


@pytest.mark.parametrize(
    ("earlier", "later", "limits"),
    [(0, 2, [2]), (3, 1, [2]), (1, 2, [2, 8]), (3, 7, [2, 8]), (0, 9, [2, 8, 32])],
)
async def test_search_reads_longer_pages_only_until_it_has_passed_the_start(
    kv, monkeypatch, publish_at, earlier, later, limits
):
    for _ in range(earlier):
        await publish_at(-1)
    first, *_ = [await publish_at(seconds) for seconds in range(later)]
    requested = []
    read = Client.range

    async def read_keys(client, *args, **options):
        page = await read(client, *args, **options)
        requested.append(options.get("limit"))
        assert not any(item.value for item in page)
        return page

    monkeypatch.setattr(creation, "PAGE_MESSAGES_FIRST", 2)
    monkeypatch.setattr(Client, "range", read_keys)
    assert await creation.offset_at(kv, KEYS, START) == first - 1
    assert requested == limits


async def test_message_without_a_time_counts_as_published_before_the_start(kv, publish_at):
    await Topic(kv, "orders").publish("order", id="without a time")
    first = await publish_at(1)
    assert await creation.offset_at(kv, KEYS, START) == first - 1


@pytest.mark.parametrize("replay", [False, True])
async def test_every_member_gets_the_start_that_the_late_creation_has_stored(kv, publish_at, replay):
    await publish_at(-1)
    first = await publish_at(1)
    expected = 0 if replay else first - 1
    assert await create_group(kv, KEYS, "billing", replay=replay, since=START) == expected
    assert await create_group(kv, KEYS, "billing", replay=False) == expected


@pytest.mark.parametrize(("value", "start"), [(b"oldest", 0), (b"new", 9), (b"5", 9)])
async def test_value_without_an_offset_starts_a_group_at_the_oldest_message_or_at_its_creation(value, start):
    assert parse_start(value, create_revision=9) == start
