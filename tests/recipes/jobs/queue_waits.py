"""Consumers that wait for a queue's jobs, and a manual clock for delayed jobs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager

import pytest

from recipes import Client
from recipes.jobs.queue import scan
from recipes.jobs.queue import store as queue_store

SECONDS = 30


async def keys(kv: Client, part: str = "") -> list[str]:
    return [item.key for item in await kv.range(f"queues/mail/{part}", prefix=True)]


async def in_line(kv: Client, count: int) -> None:
    """Wait until so many consumers wait in line."""
    async with asyncio.timeout(SECONDS), kv.watch("queues/mail/waiting/", prefix=True) as events:
        while len(await keys(kv, "waiting/")) != count:
            await events.next()


class Clock:
    """The servers' clock as queues see it, set by hand."""

    def __init__(self) -> None:
        self.now = 1_800_000_000.0

    async def servers_now(self, _: Client) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(queue_store, "servers_now", clock.servers_now)
    monkeypatch.setattr(queue_store, "now_ms", lambda: int(clock.now * 1000))
    monkeypatch.setattr(scan, "now", lambda: clock.now)
    return clock


@asynccontextmanager
async def running(work: Awaitable[object]) -> AsyncIterator[asyncio.Future[object]]:
    task = asyncio.ensure_future(work)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait({task})
