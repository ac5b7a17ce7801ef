"""The rows of topics and consumer groups."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import cycle
from typing import Any

from recipes import Service, Topic
from tests.bench.growth.row import LINEAR, Operation, Row
from tests.bench.growth.trial import Trial

PREFIXES = (
    "topics/",
    *(f"topics.{part}/" for part in ("buckets", "dead", "dead.values", "floor", "groups", "receipts", "revived")),
    "partitions/",
    "queues/on_dead_letter.",
    *(f"{part}/shop/" for part in ("services", "services.handlers", "services.processes", "services.workers")),
)

REBALANCE_SECONDS = 5


class Subscriptions:
    """Declares subscriptions, and counts the messages that they handle."""

    def __init__(self) -> None:
        self._handled = asyncio.Semaphore(0)

    def add(self, service: Service, topic: str, **options: Any) -> None:
        @service.subscribe(topic, **options)
        async def handle(message: bytes) -> None:
            self._handled.release()

    async def wait_for(self, messages: int) -> None:
        for _ in range(messages):
            await self._handled.acquire()

    async def deliver(self, trial: Trial, receivers: int = 1) -> None:
        """Publish one message from the other process, and wait for its handlers."""
        await trial.elsewhere(Topic(trial.other, "topic-0").publish("x"))
        await self.wait_for(receivers)


async def publish_in_turn(trial: Trial, size: int, *, has_limits: bool = False) -> Operation:
    service = trial.service()
    if has_limits:
        service.topic("room-", prefix=True, keep_messages=1000)
    topics = [f"room-{number}" for number in range(size)]
    await asyncio.gather(*(service.publish(topic, "x") for topic in topics))
    in_turn = cycle(topics)
    return lambda: service.publish(next(in_turn), "x")


async def deliver_among_topics(trial: Trial, size: int, *, broadcast: bool = False) -> Operation:
    service, subscriptions = trial.service(), Subscriptions()
    for number in range(size):
        service.topic(f"topic-{number}", shards=1)
        subscriptions.add(service, f"topic-{number}", broadcast=broadcast)
    await trial.enter(service)
    await asyncio.sleep(REBALANCE_SECONDS)
    return partial(subscriptions.deliver, trial)


async def deliver_to_groups(trial: Trial, size: int) -> Operation:
    service, subscriptions = trial.service(), Subscriptions()
    service.topic("topic-0", shards=1)
    for number in range(size):
        subscriptions.add(service, "topic-0", group=f"group-{number}")
    await trial.enter(service)
    await asyncio.sleep(REBALANCE_SECONDS)
    return partial(subscriptions.deliver, trial, size)


async def deliver_among_members(trial: Trial, size: int) -> Operation:
    subscriptions = Subscriptions()
    for _ in range(size):
        service = trial.service()
        subscriptions.add(service, "topic-0")
        await trial.enter(service)
    await asyncio.sleep(REBALANCE_SECONDS)
    return partial(subscriptions.deliver, trial)


async def handle_backlog(trial: Trial, size: int, *, value: bytes, key_of: Callable[[int], str]) -> Operation:
    service, subscriptions = trial.service(), Subscriptions()
    service.topic("orders", shards=1)
    subscriptions.add(service, "orders", concurrency=4)
    topic = Topic(trial.client, "orders")
    await asyncio.gather(*(topic.publish(value, key=key_of(number)) for number in range(size)))

    async def operation() -> None:
        await trial.enter(service)
        await subscriptions.wait_for(size)

    return operation


async def trim(trial: Trial, *, groups: int, messages: int) -> Operation:
    topic = Topic(trial.client, "orders")
    for number in range(groups):
        async with topic.consume(f"group-{number}", shards=1):
            pass
    for start in range(0, messages, 50):
        await topic.publish_many(["x"] * min(50, messages - start))

    async def operation() -> None:
        assert await topic.trim(keep=0) == messages

    return operation


ROWS = [
    Row("publish", "topics", 110, publish_in_turn),
    Row(
        "publish under a prefix with limits",
        "topics",
        110,
        partial(publish_in_turn, has_limits=True),
        4,
        3,
        reason="A process remembers the limits of only 1,024 topics.",
    ),
    Row("handle a message", "subscriptions", 10, deliver_among_topics),
    Row("handle a message", "broadcasts", 30, partial(deliver_among_topics, broadcast=True)),
    Row("handle a message", "members", 5, deliver_among_members),
    Row("handle a message in every group", "groups", 5, deliver_to_groups, LINEAR, LINEAR),
    Row("handle a backlog", "keys", 200, partial(handle_backlog, value=b"x", key_of=str), LINEAR, LINEAR, repeats=1),
    Row(
        "handle a backlog",
        "messages of 300 KB",
        10,
        partial(handle_backlog, value=bytes(300_000), key_of=lambda _: "one"),
        LINEAR,
        LINEAR,
        repeats=1,
        counts_bytes=True,
    ),
    Row("trim", "groups", 2, lambda trial, size: trim(trial, groups=size, messages=100), LINEAR, repeats=1),
    Row("trim", "messages", 100, lambda trial, size: trim(trial, groups=2, messages=size), LINEAR, LINEAR, repeats=1),
]
