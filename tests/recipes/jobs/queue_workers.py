"""Fills and drains queues, crashes their consumers, and counts their requests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from kvserver.proto.rpc_pb2 import RangeResponse, TxnResponse
from recipes import Job, Queue
from recipes._core.handlers.crash_isolation import Suspicion, process_isolation
from recipes.client.transport.channel import Channel
from recipes.jobs.queue.consuming import ack_batcher, claims
from recipes.testing import expire_session
from tests.support.waiting import eventually

SECONDS = 60
HEADERS = pytest.mark.parametrize("headers", [None, {"trace": "1"}], ids=["plain", "headers"])


def freeze_worker_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """What a worker remembers does not age, so that counts do not depend on the machine."""
    monkeypatch.setattr(claims, "now", lambda: 1.0)
    monkeypatch.setattr(ack_batcher, "ACK_WAIT_SECONDS", 3600)


@dataclass
class Meter:
    """What all clients have asked of the store."""

    requests: int = 0
    keys: int = 0

    def each(self, items: int) -> tuple[float, float]:
        """Return the requests and the keys read for each item since the last call."""
        cost = self.requests / items, self.keys / items
        self.requests = self.keys = 0
        return cost


def keys_in(answer: TxnResponse) -> int:
    return sum(len(part.response_range.kvs) + keys_in(part.response_txn) for part in answer.responses)


@pytest.fixture
def meter(monkeypatch: pytest.MonkeyPatch) -> Meter:
    # The timers are frozen in this fixture, so that the other files that import it get that too.
    freeze_worker_timers(monkeypatch)
    meter, original = Meter(), Channel.unary

    async def count(self: Channel, path: bytes, *args: Any, **options: Any) -> bytes:
        answer = await original(self, path, *args, **options)
        meter.requests += 1
        if path.endswith(b"/Txn"):
            meter.keys += keys_in(TxnResponse.FromString(answer))
        elif path.endswith(b"/Range"):
            meter.keys += len(RangeResponse.FromString(answer).kvs)
        return answer

    monkeypatch.setattr(Channel, "unary", count)
    return meter


async def fill(queue: Queue, count: int) -> list[str]:
    ids = []
    for first in range(0, count, 100):
        ids += await queue.put_many([str(number) for number in range(first, min(count, first + 100))])
    return ids


@asynccontextmanager
async def working(
    queues: Sequence[Queue], handler: Callable[[Job], Awaitable[None]] | None = None, **options: Any
) -> AsyncIterator[Callable[[int], Awaitable[list[Job]]]]:
    """Run a worker for each queue; give a function that returns the next jobs that they begin."""
    begun: asyncio.Queue[Job] = asyncio.Queue()

    async def handle(job: Job) -> None:
        begun.put_nowait(job)
        if handler is not None:
            await handler(job)

    async def following(count: int) -> list[Job]:
        return [await begun.get() for _ in range(count)]

    async with asyncio.timeout(SECONDS), asyncio.TaskGroup() as group:
        for queue in queues:
            group.create_task(queue.run(handle, ttl=SECONDS, **options))
        yield following
        for queue in queues:
            queue.stop()


async def claimed(queue: Queue, count: int) -> None:
    async def is_reached() -> bool:
        return (await queue.stats()).claimed == count

    await eventually(is_reached)


async def attempts(queue: Queue, count: int) -> list[tuple[str, int]]:
    """Return the next items with the number of the attempt that a new consumer gets."""
    async with queue.consumer() as jobs:
        taken = [await jobs.claim(timeout=SECONDS) for _ in range(count)]
        return [(job.text, job.tries) for job in taken]


async def crash(queue: Queue, count: int) -> None:
    """Have a consumer die with the next items."""
    async with queue.consumer() as jobs:
        taken = [await jobs.claim(timeout=SECONDS) for _ in range(count)]
        await expire_session(taken[0].session)


@contextmanager
def another_job(suspicion: Suspicion):
    assert process_isolation().enter(suspicion, print)
    try:
        yield
    finally:
        process_isolation().leave(suspicion)


async def take_all(queue: Queue) -> list[str]:
    taken = []
    while (item := await queue.pop()) is not None:
        taken.append(item.text)
    return taken
