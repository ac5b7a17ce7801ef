"""The requests of a trim: it reads no payloads, deletes in full txns, and reads all groups' progress together."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.errors import Code, TooManyOperationsError
from kvserver.proto.rpc_pb2 import TxnRequest
from recipes import Client, Topic
from recipes.ctl.inventory.backlogs.topics import lost_by_group
from recipes.errors import NO_SPACE_TEXT, ClientError
from recipes.pubsub.consumer_group.losses.lost_messages import TXN_OPERATIONS_MAX, group_progress
from recipes.pubsub.trimmer import TRIM_KEYS, Trimmer
from tests.recipes.pubsub.groups import KEYS
from tests.support.interceptor import Request, Requests, intercept
from tests.support.waiting import SECONDS_MAX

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


async def test_trim_reads_no_payloads_and_fills_its_txns_with_whole_batches(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = Topic(kv, "orders")
    for size in (TRIM_KEYS // 2, TRIM_KEYS // 2, 1, TRIM_KEYS // 2, TRIM_KEYS // 2):
        await topic.publish_many(["the payload"] * size)
    deletes, responses = [], []

    def deletes_in(txn: TxnRequest) -> int:
        return sum(one.HasField("request_delete_range") + deletes_in(one.request_txn) for one in txn.success)

    async def record(request: Request) -> bytes:
        if request.name == "Txn" and (count := deletes_in(TxnRequest.FromString(request.message))):
            deletes.append(count)
        responses.append(await request.send())
        return responses[-1]

    intercept(monkeypatch, kv, record)
    assert await topic.trim(keep=0) == 2 * TRIM_KEYS + 1
    assert deletes == [TRIM_KEYS, 1 + TRIM_KEYS // 2, TRIM_KEYS // 2]
    assert b"the payload" not in b"".join(responses)


@pytest.mark.parametrize("stored", [None, 6, 7, 8])
async def test_floor_that_a_full_store_rejected_is_written_once_and_never_lowered(
    kv: Client, stored: int | None
) -> None:
    if stored is not None:
        await kv.put(KEYS.floor, str(stored))
    trimmer = Trimmer(kv, KEYS, lambda: None)
    trimmer.pending_floor = 7
    async with asyncio.timeout(SECONDS_MAX):
        await trimmer.settle_floor()
    floor = await kv.get(KEYS.floor)
    assert (floor.text, floor.version) == (str(max(7, stored or 0)), 2 if stored == 6 else 1)
    assert trimmer.pending_floor == 0
