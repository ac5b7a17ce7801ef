"""Requeuing dead letters survives a compaction between two pages, as a nearly full store causes."""

from __future__ import annotations

from typing import Any

import pytest

from recipes import Client, Queue, Topic
from recipes._core import live_scan

pytestmark = pytest.mark.asyncio

SECONDS = 60
LETTERS = 5


def compact_after_each_txn(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    txn = kv.txn

    async def compacting(*args: Any, **options: Any) -> Any:
        result = await txn(*args, **options)
        await kv.compact((await kv.put("tick", "")).revision)
        return result

    monkeypatch.setattr(kv, "txn", compacting)
    monkeypatch.setattr(live_scan, "PAGE_KEYS", 2)
    monkeypatch.setitem(Client.scan.__kwdefaults__, "page_keys", 2)


async def test_queue_dead_letter_retry_completes_despite_compaction(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = Queue(kv, "mail", max_tries=1)
    await queue.put_many(["x"] * LETTERS)
    async with queue.consumer() as jobs:
        for _ in range(LETTERS):
            await (await jobs.claim(timeout=SECONDS)).reject("no")
    compact_after_each_txn(kv, monkeypatch)
    assert await queue.retry() == LETTERS


async def test_consumer_group_dead_letter_retry_completes_despite_compaction(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = Topic(kv, "orders")
    await topic.publish_many(["x"] * LETTERS)
    async with topic.consume("billing", shards=1) as group:
        for _ in range(LETTERS):
            await (await group.next(timeout=SECONDS)).reject("no")
    compact_after_each_txn(kv, monkeypatch)
    assert await topic.consume("billing", shards=1).retry() == LETTERS
