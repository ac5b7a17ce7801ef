"""What the client processes run until they are killed. Each calls ``done`` for a piece of work."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor, as_completed

from recipes import Client, Lock, Queue, Semaphore, sync

Done = Callable[[], object]
Step = Callable[[Client, int], Awaitable[object]]
"""What a task does again and again, given its number."""

NAME = "bench"
VALUE = "x" * 100
PERMIT_SECONDS = 0.01
ITEMS_TOGETHER = 50


def blocking_lock(endpoint: str, done: Done) -> None:
    """Take and release a lock as the README does."""
    with sync.Client(endpoint) as kv:
        while True:
            with sync.Lock(kv, NAME):
                done()


async def put(kv: Client, number: int) -> None:
    """Write the task's key."""
    await kv.put(f"key-{number}", VALUE)


async def lock(kv: Client, number: int) -> None:
    """Take and release the task's lock."""
    async with Lock(kv, f"lock-{number}"):
        pass


async def permit(kv: Client, number: int, *, limit: int) -> None:
    """Hold a permit for a moment."""
    async with Semaphore(kv, NAME, limit):
        await asyncio.sleep(PERMIT_SECONDS)


async def in_tasks(endpoint: str, done: Done, *, step: Step, tasks: int) -> None:
    """Repeat a step in so many tasks of one client."""

    async def repeat(number: int) -> None:
        while True:
            await step(kv, number)
            done()

    async with Client(endpoint) as kv:
        await asyncio.gather(*map(repeat, range(tasks)))


def fill_queue(endpoint: str, items: int) -> None:
    """Put the backlog."""

    async def fill() -> None:
        batches = iter(range(0, items, ITEMS_TOGETHER))

        async def put_some() -> None:
            for _ in batches:
                await Queue(kv, NAME).put_many([VALUE] * ITEMS_TOGETHER)

        async with Client(endpoint, timeout=60) as kv:
            await asyncio.gather(*(put_some() for _ in range(4)))

    asyncio.run(fill())


def handler(done: Done, seconds: float) -> Callable[[object], None]:
    """Return a blocking handler that takes so long."""

    def handle(item: object) -> None:
        if seconds:
            time.sleep(seconds)
        done()

    return handle


def blocking_worker(endpoint: str, done: Done, *, threads: int, seconds: float) -> None:
    """Handle the queue's items in threads."""
    with sync.Client(endpoint) as kv:
        sync.Queue(kv, NAME).run(handler(done, seconds), concurrency=threads)


def blocking_workers(endpoint: str, done: Done, *, workers: int) -> None:
    """Be several workers with an empty handler, each with a client of its own."""
    threads = ThreadPoolExecutor(workers)
    running = [threads.submit(blocking_worker, endpoint, done, threads=1, seconds=0) for _ in range(workers)]
    next(as_completed(running)).result()


async def worker(endpoint: str, done: Done, *, tasks: int, seconds: float) -> None:
    """Handle the queue's items in tasks."""

    async def handle(item: object) -> None:
        await asyncio.sleep(seconds)
        done()

    async with Client(endpoint) as kv:
        await Queue(kv, NAME).run(handle, concurrency=tasks)
