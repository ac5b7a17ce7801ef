"""The rows of locks and elections."""

from __future__ import annotations

import asyncio

from recipes import Election, Lock, Session
from tests.bench.growth.row import Operation, Row
from tests.bench.growth.trial import TTL_SECONDS, Trial
from tests.support.waiting import eventually

PREFIXES = ("busy/", "free/", "held/", "led/")


async def lock_among_held(trial: Trial, size: int) -> Operation:
    service = await trial.enter(trial.service())
    for number in range(size):
        await trial.enter(service.lock(f"held/{number}"))

    async def operation() -> None:
        async with service.lock("free"):
            pass

    return operation


async def pass_lock(trial: Trial, size: int) -> Operation:
    turns = asyncio.Semaphore(0)
    acquired = asyncio.Semaphore(0)

    async def contend() -> None:
        async with Session(trial.client, ttl=TTL_SECONDS) as session:
            while True:
                async with Lock(trial.client, "busy", session=session):
                    acquired.release()
                    await turns.acquire()

    async def are_all_queued() -> bool:
        return (await trial.client.range("busy/", prefix=True, count_only=True)).count == size

    async def operation() -> None:
        turns.release()
        await acquired.acquire()

    tasks = await trial.enter(asyncio.TaskGroup())
    for _ in range(size):
        tasks.create_task(contend())
    await acquired.acquire()
    await eventually(are_all_queued)
    return operation


async def lead_among_leaders(trial: Trial, size: int) -> Operation:
    for number in range(size):
        await trial.enter(Election(trial.client, f"led/{number}", ttl=TTL_SECONDS).lead())

    async def operation() -> None:
        async with Election(trial.client, "free", ttl=TTL_SECONDS).lead():
            pass

    return operation


ROWS = [
    Row("take a free lock", "held locks", 50, lock_among_held),
    Row("pass a lock on and queue again", "waiters", 50, pass_lock),
    Row("lead and resign", "leaders", 30, lead_among_leaders),
]
