"""A consumer group reads a long backlog with a bounded number of scans."""

from __future__ import annotations

import pytest

from recipes import Client, Message, Resync, Topic
from recipes.pubsub import key_listing, subscriber
from recipes.pubsub.key_listing import KeyListing
from recipes.pubsub.subscriber import Subscriber
from tests.recipes.pubsub.groups import KEYS

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

MESSAGES = 600


@pytest.fixture
def scans(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Has an entry for each scan. Pages and listings are short, and every server is treated like etcd."""
    found = []
    note_scan = KeyListing.note_scan
    list_keys = KeyListing._list

    async def server_scans(self: KeyListing) -> bool:
        return True

    monkeypatch.setattr(subscriber, "PAGE_MESSAGES", 10)
    monkeypatch.setattr(key_listing, "LISTED_KEYS_MIN", 20)
    monkeypatch.setattr(KeyListing, "_server_scans", server_scans)
    monkeypatch.setattr(KeyListing, "note_scan", lambda *arguments: found.append("page") or note_scan(*arguments))
    monkeypatch.setattr(KeyListing, "_list", lambda *arguments: found.append("list") or list_keys(*arguments))
    return found


async def backlog(kv: Client, batch: int) -> Subscriber:
    """Publish the messages, and return a shard's reader of them."""
    topic = Topic(kv, "orders")
    for start in range(0, MESSAGES, batch):
        await topic.publish_many([str(number) for number in range(start, start + batch)])
    return Subscriber(kv, KEYS, after=0, page_bytes=1 << 20)


async def read_to_end(reader: Subscriber) -> list[Message | Resync]:
    found = [await reader.next()]
    while isinstance(found[-1], Resync) or int(found[-1].text) < MESSAGES - 1:
        found.append(await reader.next())
    return found


@pytest.mark.parametrize("batch", [3, 20])
async def test_backlog_is_read_whole_and_in_order_with_few_scans(kv: Client, scans: list[str], batch: int) -> None:
    async with await backlog(kv, batch) as reader:
        assert [int(message.text) for message in await read_to_end(reader)] == list(range(MESSAGES))
    assert len(scans) <= 2 * key_listing.SCANS_PER_BACKLOG


async def test_listed_messages_that_are_trimmed_are_reported_as_a_gap(kv: Client, scans: list[str]) -> None:
    async with await backlog(kv, 3) as reader:
        while "list" not in scans:
            await reader.next()
        await Topic(kv, "orders").trim(keep=MESSAGES - 60)
        found = await read_to_end(reader)
    [gap] = [place for place, one in enumerate(found) if isinstance(one, Resync)]
    assert [int(message.text) for message in found[gap + 1 :]] == list(range(60, MESSAGES))


async def test_only_etcd_is_read_by_key(kv: Client, request: pytest.FixtureRequest) -> None:
    is_etcd = request.node.callspec.params["endpoint"] == "etcd"
    assert await KeyListing(kv, KEYS.span())._server_scans() == is_etcd
