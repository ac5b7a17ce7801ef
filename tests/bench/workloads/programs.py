"""The programs that client processes run until they are killed. Each calls ``done`` once per operation."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from typing import Any

from recipes import Client, Lock, Queue, Semaphore, Topic, sync

Done = Callable[[], object]
Step = Callable[[Client, int], Awaitable[object]]
"""The operation that a task repeats, given the task's number."""

NAME = "bench"
VALUE = "x" * 100
PERMIT_SECONDS = 0.01
BATCH_ITEMS = 100


async def put(kv: Client, number: int) -> None:
    """Write the task's key."""
    await kv.put(f"key-{number}", VALUE)


async def lock(kv: Client, number: int) -> None:
    """Acquire and release the task's lock."""
    async with Lock(kv, f"lock-{number}"):
        pass


async def permit(kv: Client, number: int, *, limit: int) -> None:
    """Hold a permit briefly."""
    async with Semaphore(kv, NAME, limit):
        await asyncio.sleep(PERMIT_SECONDS)


async def _repeat_in_tasks(operation: Callable[[int], Awaitable[object]], done: Done, tasks: int) -> None:
    async def repeat(number: int) -> None:
        while True:
            await operation(number)
            done()

    await asyncio.gather(*map(repeat, range(tasks)))


async def in_tasks(endpoint: str, done: Done, *, step: Step, tasks: int) -> None:
    """Repeat a step in concurrent tasks that share a client."""
    async with Client(endpoint) as kv:
        await _repeat_in_tasks(partial(step, kv), done, tasks)


async def producer(endpoint: str, done: Done, *, tasks: int) -> None:
    """Put items into one queue from concurrent tasks."""
    async with Client(endpoint) as kv:
        queue = Queue(kv, NAME)
        await _repeat_in_tasks(lambda _: queue.put(VALUE), done, tasks)


async def publisher(endpoint: str, done: Done, *, tasks: int) -> None:
    """Publish messages to one topic from concurrent tasks."""
    async with Client(endpoint) as kv:
        topic = Topic(kv, NAME)
        await _repeat_in_tasks(lambda _: topic.publish(VALUE), done, tasks)


def fill_queue(endpoint: str, items: int) -> None:
    """Put the backlog. Each item is also a valid call of the task in :func:`blocking_service`."""

    async def fill() -> None:
        batches = iter(range(0, items, BATCH_ITEMS))

        async def put_some() -> None:
            for _ in batches:
                await Queue(kv, NAME).put_many([{"item": VALUE}] * BATCH_ITEMS)

        async with Client(endpoint, timeout=60) as kv:
            await asyncio.gather(*(put_some() for _ in range(4)))

    asyncio.run(fill())


def handler(done: Done, seconds: float) -> Callable[[object], None]:
    """Return a blocking handler that takes ``seconds``."""

    def handle(item: object) -> None:
        if seconds:
            time.sleep(seconds)
        done()

    return handle


def blocking_worker(endpoint: str, done: Done, *, threads: int, seconds: float, **options: Any) -> None:
    """Handle the queue's items in threads. ``options`` are passed to ``Queue.run``."""
    with sync.Client(endpoint) as kv:
        sync.Queue(kv, NAME).run(handler(done, seconds), concurrency=threads, **options)


def blocking_service(endpoint: str, done: Done) -> None:
    """Handle the queue's items as calls of an empty task."""
    svc = sync.Service(NAME, endpoints=endpoint)

    @svc.task(name=NAME)
    def handle(item: str) -> None:
        done()

    svc.serve()


def blocking_workers(endpoint: str, done: Done, *, workers: int) -> None:
    """Run several workers with an empty handler, each with its own client."""
    threads = ThreadPoolExecutor(workers)
    running = [threads.submit(blocking_worker, endpoint, done, threads=1, seconds=0) for _ in range(workers)]
    next(as_completed(running)).result()


async def worker(endpoint: str, done: Done, *, tasks: int, seconds: float) -> None:
    """Handle the queue's items in tasks."""

    async def handle(item: object) -> None:
        if seconds:
            await asyncio.sleep(seconds)
        done()

    async with Client(endpoint) as kv:
        await Queue(kv, NAME).run(handle, concurrency=tasks)
