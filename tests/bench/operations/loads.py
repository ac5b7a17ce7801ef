"""The operations. They also run on the last release, so they use only what that offers."""

from __future__ import annotations

import asyncio
import itertools
import queue
from collections.abc import Awaitable, Callable
from functools import cache, partial
from importlib import import_module
from typing import Any
from unittest.mock import patch

from pydantic import BaseModel

import recipes
from recipes import sync
from tests.bench.operations.meter import SLOWDOWN, Meter

MESSAGES = 8000
PUBLISHERS = 200
TASKS = 1280
TASKS_WARM_UP = 200
TASKS_LEFT = 400
"""These remain in the queue during the count, because a worker claims from a short queue in another way."""

SUBSCRIBERS = 100

REPEATS = 100
REPEATS_WARM_UP = 40

LONG_SECONDS = 900
"""For TTLs and timeouts. The server's clock is not slowed, and no lease is renewed during a count."""

PAYLOAD = b"x" * 100


class Event(BaseModel):
    number: int = 0
    note: str = ""


class Loads:
    """Each load repeats one operation until the meter has finished. Its keys contain the name that it is given."""

    def __init__(self, meter: Meter, endpoint: str) -> None:
        self._meter = meter
        self._endpoint = endpoint
        self._filled_topics: set[str] = set()

    def _client(self) -> recipes.Client:
        return recipes.Client(self._endpoint, timeout=LONG_SECONDS)

    def _blocking_client(self) -> sync.Client:
        return sync.Client(self._endpoint, timeout=LONG_SECONDS)

    def _repeat(self, operation: Callable[[], object]) -> None:
        # The first call opens the connection, and is not counted.
        operation()
        self._meter.expect(REPEATS, warm_up=REPEATS_WARM_UP)
        # Slow the clock so that the client seems busy, because only a busy client sends requests from the calling
        # thread.
        self._meter.clock.set_slowdown(SLOWDOWN)
        # Lengthen the calling thread's wait, which uses the real clock. On a busy machine, the wait would otherwise
        # time out, and the request would move to the event loop.
        with patch("recipes.client.transport.direct_connection.WAIT_SECONDS", 4):
            while not self._meter.finished.is_set():
                operation()
                self._meter.tick()

    async def _until_finished(self, step: Callable[[], Awaitable[object]], operations: int = 1) -> None:
        """Repeat a step, which consists of that many operations."""
        while not self._meter.finished.is_set():
            await step()
            self._meter.tick(operations)

    def _repeat_async(self, operation: Callable[[recipes.Client], Awaitable[object]]) -> None:
        async def repeat() -> None:
            async with self._client() as client:
                await self._until_finished(partial(operation, client))

        self._meter.expect(REPEATS, warm_up=REPEATS_WARM_UP)
        asyncio.run(repeat())

    async def _filled_topic(self, keys: int) -> str:
        """Return the name of a topic whose messages have that many different keys."""
        name = f"events-{keys}"
        payload = Event(number=1, note=PAYLOAD.decode()).model_dump_json().encode()
        numbers = iter(range(MESSAGES))

        async def publish_some(topic: recipes.Topic) -> None:
            for number in numbers:
                await topic.publish(payload, key=str(number % keys) if keys else None)

        if name not in self._filled_topics:
            self._filled_topics.add(name)
            async with self._client() as client:
                topic = recipes.Topic(client, name)
                await asyncio.gather(*(publish_some(topic) for _ in range(PUBLISHERS)))
        return name

    def group(self, name: str, *, handler: str, keys: int = 0, **options: Any) -> None:
        """Consume a backlog, including its reads and commits. ``options`` are passed to ``subscribe``."""

        async def on_loop(event: Event) -> None:
            self._meter.tick()

        def on_thread(event: Event) -> None:
            self._meter.tick()

        async def on_batch(events: list[Event]) -> None:
            self._meter.tick(len(events))

        async def consume() -> None:
            handlers = {"async": on_loop, "plain": on_thread, "batch": on_batch}
            service = recipes.Service(name, endpoints=self._endpoint, ttl=LONG_SECONDS)
            service.subscribe(await self._filled_topic(keys), replay=True, **options)(handlers[handler])
            async with service:
                await asyncio.to_thread(self._meter.finished.wait)

        self._meter.expect(MESSAGES - 1, warm_up=1)
        asyncio.run(consume())

    def _service_with_task(self, name: str) -> tuple[sync.Service, Any]:
        service = sync.Service(name, endpoints=self._endpoint, ttl=LONG_SECONDS)

        @service.task(name=name)
        def job(number: int) -> None:
            self._meter.tick()

        return service, job

    def task(self, name: str) -> None:
        service, job = self._service_with_task(name)
        job.enqueue_many((number,) for number in range(TASKS_WARM_UP + TASKS + TASKS_LEFT))
        self._meter.expect(TASKS, warm_up=TASKS_WARM_UP)
        with service.client, service:
            self._meter.finished.wait()

    def enqueue(self, name: str) -> None:
        service, job = self._service_with_task(name)
        with service.client:
            self._repeat(partial(job.enqueue, 7))

    def put(self, name: str) -> None:
        with self._blocking_client() as client:
            self._repeat(partial(client.put, name, PAYLOAD))

    def publish(self, name: str) -> None:
        topic = cache(partial(recipes.Topic, name=name))
        self._repeat_async(lambda client: topic(client).publish(PAYLOAD))

    def fan_out(self, name: str) -> None:
        """Deliver each message to many idle subscribers. One delivery is one operation."""

        async def publish_in_step() -> None:
            deliveries: asyncio.Queue[None] = asyncio.Queue()
            counter = itertools.count(1)

            async def follow() -> None:
                async for _ in topic.subscribe(replay=True).messages():
                    if next(counter) % SUBSCRIBERS == 0:
                        deliveries.put_nowait(None)

            async def deliver() -> None:
                await topic.publish(PAYLOAD)
                await deliveries.get()

            async with self._client() as client, asyncio.TaskGroup() as tasks:
                topic = recipes.Topic(client, name)
                followers = [tasks.create_task(follow()) for _ in range(SUBSCRIBERS)]
                await self._until_finished(deliver, SUBSCRIBERS)
                for follower in followers:
                    follower.cancel()

        self._meter.expect(REPEATS * SUBSCRIBERS, warm_up=REPEATS_WARM_UP * SUBSCRIBERS)
        asyncio.run(publish_in_step())

    def queue_put(self, name: str) -> None:
        """Put items from concurrent tasks, which share their requests."""

        async def put_concurrently() -> None:
            async with self._client() as client:
                put = partial(recipes.Queue(client, name).put, PAYLOAD)
                await asyncio.gather(*(self._until_finished(put) for _ in range(PUBLISHERS)))

        self._meter.expect(MESSAGES, warm_up=10 * PUBLISHERS)
        asyncio.run(put_concurrently())

    def lock(self, name: str) -> None:
        def cycle() -> None:
            with sync.Lock(client, name, ttl=LONG_SECONDS):
                pass

        with self._blocking_client() as client:
            self._repeat(cycle)

    def async_lock(self, name: str) -> None:
        async def cycle(client: recipes.Client) -> None:
            async with recipes.Lock(client, name, ttl=LONG_SECONDS):
                pass

        self._repeat_async(cycle)

    def setting(self, name: str, *, by_put: bool = False) -> None:
        """Change a document, and wait for a reader's callback. Both sides are counted."""
        changes: queue.SimpleQueue[Event] = queue.SimpleQueue()
        numbers = itertools.count(1)

        def change() -> None:
            write(f'{{"number": {next(numbers)}}}')
            changes.get()

        with self._blocking_client() as writer, self._blocking_client() as reader:
            write = partial(writer.put, name) if by_put else sync.ConfigStore(writer, name).publish
            with sync.HotConfig(reader, name, model=Event, default=Event()) as config:
                config.on_change(lambda old, new: changes.put(new))
                self._repeat(change)


Load = Callable[[Loads, str], None]


def _beside_fastapi(load: Load, loads: Loads, name: str) -> None:
    """Import OpenTelemetry's API as FastAPI does, and configure no provider."""
    import_module("opentelemetry.metrics")
    import_module("opentelemetry.trace")
    load(loads, name)


ROWS: dict[str, Load] = {
    "group, async": partial(Loads.group, handler="async"),
    "group, async, ten keys": partial(Loads.group, handler="async", keys=10),
    "group, async, timeout": partial(Loads.group, handler="async", timeout=LONG_SECONDS),
    "group, async, ten slots": partial(Loads.group, handler="async", concurrency=10),
    "group, plain": partial(Loads.group, handler="plain"),
    "group, plain, ten keys": partial(Loads.group, handler="plain", keys=10),
    "group, batch=500": partial(Loads.group, handler="batch", batch=500),
    "empty task": Loads.task,
    "put": Loads.put,
    "enqueue": Loads.enqueue,
    "publish": Loads.publish,
    "fan-out": Loads.fan_out,
    "queue, concurrent producers": Loads.queue_put,
    "lock cycle": Loads.lock,
    "lock cycle, async": Loads.async_lock,
    "setting": Loads.setting,
    "setting, by put": partial(Loads.setting, by_put=True),
    # These rows come last, because importing FastAPI would also affect any rows after them.
    "group, async, beside FastAPI": partial(_beside_fastapi, partial(Loads.group, handler="async")),
    "empty task, beside FastAPI": partial(_beside_fastapi, Loads.task),
}
