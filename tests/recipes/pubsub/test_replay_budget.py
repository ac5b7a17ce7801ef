"""The subscribers of one client share a budget while they replay."""

from __future__ import annotations

import asyncio

import pytest

from kvserver.proto.rpc_pb2 import TxnRequest
from recipes import Client, Topic
from recipes.pubsub import client_state
from recipes.pubsub.client_state import state_of
from recipes.pubsub.subscriber import PAGE_MESSAGES_FIRST
from tests.support.interceptor import Request, intercept

pytestmark = pytest.mark.asyncio

SUBSCRIBERS = 20
MESSAGES = 60
MESSAGE_BYTES = 100


async def test_replaying_subscribers_take_turns_and_share_the_bytes(kv: Client, monkeypatch) -> None:
    monkeypatch.setattr(client_state, "REPLAY_BYTES", SUBSCRIBERS * MESSAGE_BYTES * 5)
    topic = Topic(kv, "room")
    for start in range(0, MESSAGES, 2):
        await topic.publish_many([str(number).ljust(MESSAGE_BYTES) for number in (start, start + 1)])
    in_flight = []
    concurrent = []
    limits = []

    async def record(request: Request) -> bytes:
        in_flight.append(request)
        concurrent.append(len(in_flight))
        if request.name == "Txn":
            limits.append(TxnRequest.FromString(request.message).success[0].request_range.limit)
        try:
            return await request.send()
        finally:
            in_flight.pop()

    async def replay() -> list[int]:
        async with topic.subscribe(after=0) as subscriber:
            return [int((await subscriber.next()).text) for _ in range(MESSAGES)]

    intercept(monkeypatch, kv, record)
    assert await asyncio.gather(*(replay() for _ in range(SUBSCRIBERS))) == [list(range(MESSAGES))] * SUBSCRIBERS
    assert max(concurrent) == client_state.REPLAY_READS_MAX
    assert sorted(limits)[len(limits) // 2] < PAGE_MESSAGES_FIRST
    assert not state_of(kv).budgets
