"""A trim reads the progress of all consumer groups together."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.errors import Code, TooManyOperationsError
from recipes import Client, Topic
from recipes._tools.inventory.topics import lost_by_group
from recipes.errors import NO_SPACE_TEXT, ClientError
from recipes.pubsub.consumer_group.losses.lost_messages import TXN_OPERATIONS_MAX, group_progress
from tests.recipes.pubsub.groups import KEYS
from tests.support.interceptor import Requests

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


async def create_groups(kv: Client, count: int) -> list[str]:
    groups = [f"group-{number}" for number in range(count)]
    await asyncio.gather(*(kv.put(f"{KEYS.group(group)}begin", "oldest") for group in groups))
    return groups


async def test_trim_sends_as_many_requests_with_twelve_groups_as_with_one(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = Topic(kv, "orders")
    requests = Requests(kv, monkeypatch)
    sent = []
    for count in (1, 12):
        groups = await create_groups(kv, count)
        await topic.publish("x")
        requests.sent.clear()
        await topic.trim(keep=0)
        sent.append(len(requests.sent))
    assert sent[0] == sent[1]
    assert await lost_by_group(kv, KEYS, groups) == dict.fromkeys(groups, 1) | {"group-0": 2}


@pytest.mark.parametrize(
    ("code", "message"),
    [(Code.RESOURCE_EXHAUSTED, NO_SPACE_TEXT), (Code.INVALID_ARGUMENT, TooManyOperationsError.message)],
)
async def test_group_progress_is_read_even_if_the_server_rejects_the_txn(
    kv: Client, monkeypatch: pytest.MonkeyPatch, code: Code, message: str
) -> None:
    topic = Topic(kv, "orders")
    async with topic.consume("audit", shards=2), topic.consume("billing", shards=3):
        pass
    rejected = Requests(kv, monkeypatch).fail("Txn", ClientError(code, message))
    groups = await group_progress(kv, KEYS)
    assert rejected.is_set()
    assert {name: len(shards) for name, shards in groups.items()} == {"audit": 2, "billing": 3}


async def test_trim_reads_more_groups_than_a_txn_has_operations(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = Topic(kv, "orders")
    groups = await create_groups(kv, TXN_OPERATIONS_MAX + 2)
    await topic.publish("x")
    requests = Requests(kv, monkeypatch)
    assert await topic.trim(keep=0) == 1
    assert len(requests.sent) < 30
    assert await lost_by_group(kv, KEYS, groups) == dict.fromkeys(groups, 1)
