"""Random topics, queues, rings and stopped consumers, on a small store.

In every state a lock, a registration and a change of settings succeed, and everything drains once all consumers run.
"""

from __future__ import annotations

import asyncio
import json
import logging
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import count, pairwise

import pytest
import pytest_asyncio

from recipes import Client, ClientError, ConfigStore, Lock, Queue, QueueFullError, Service, Topic
from tests.recipes.backlogs.stores import ignore_used_space, shorten_waits
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.processes]

QUOTA_BYTES = 8 * 2**20
PADDING = "x" * 20_000
ITEMS_PER_STORE = QUOTA_BYTES // len(PADDING)
HOPS = 2
STEPS = 8


class Stage:
    """A topic or a queue, with a consumer that has a connection of its own, and passes items on to ``successor``."""

    def __init__(self, endpoint: str, name: str, kind: str, unfinished: set[int]) -> None:
        self.kind = kind
        self.successor: Stage | None = None
        self.consumer: asyncio.Task[None] | None = None
        self.client = Client(endpoint, timeout=60)
        self._name = name
        self._unfinished = unfinished

    async def send(self, client: Client, number: int, hops: int) -> None:
        item = [number, hops, PADDING]
        await (Queue(client, self._name).put(item) if self.kind == "queue" else Topic(client, self._name).publish(item))

    async def create(self) -> None:
        if self.kind in ("topic", "rejecting"):
            async with self._group():
                pass

    def start(self) -> None:
        if self.consumer is None and self.kind != "broadcast":
            source = Queue(self.client, self._name, retry_delay=0) if self.kind == "queue" else self._group()
            self.consumer = asyncio.create_task(source.run(self._handle, concurrency=2))

    async def stop(self) -> None:
        if self.consumer is not None:
            self.consumer.cancel()
            await asyncio.wait([self.consumer])
            self.consumer = None

    def _group(self):
        tries = 1 if self.kind == "rejecting" else None
        return Topic(self.client, self._name).consume("group", shards=2, max_tries=tries, retry_delay=0)

    async def _handle(self, item) -> None:
        number, hops, _ = json.loads(item.text)
        if hops and self.successor is not None:
            await self.successor.send(self.client, number, hops - 1)
            return
        self._unfinished.discard(number)
        if self.kind == "rejecting":
            raise ValueError("rejected")


async def check_other_recipes(kv: Client, endpoint: str, step: int) -> None:
    async with Lock(kv, "locks/report", ttl=60):
        await ConfigStore(kv, "config/shop").publish({"step": step, "hosts": ["a" * 100] * 100})
    instance = Service("web", endpoints=endpoint, ttl=60)
    instance.register(address=endpoint, check=None, drain=0)
    async with instance:
        await eventually(lambda: kv.range("services/web/", prefix=True))


async def run_model(kv: Client, endpoint: str, seed: int) -> None:
    rng = random.Random(seed)
    unfinished: set[int] = set()
    numbers = count()
    kinds = [*rng.choices(["topic", "queue"], k=5), rng.choice(["broadcast", "rejecting"])]
    stages = [Stage(endpoint, f"stage{place}", kind, unfinished) for place, kind in enumerate(kinds)]
    ring = stages[: rng.randint(1, 3)]
    for stage, successor in pairwise([*ring, ring[0]]):
        stage.successor = successor
    for place in range(len(ring), 5):
        stages[place].successor = rng.choice([None, *stages[:place]])
    try:
        for stage in stages:
            await stage.create()
        for step in range(STEPS):
            stage = rng.choice(stages)
            if rng.random() < 0.5:
                stage.start()
            else:
                await stage.stop()
            target = rng.choice(stages)
            with suppress(QueueFullError):
                for _ in range(rng.randint(1, ITEMS_PER_STORE // 2)):
                    number = next(numbers)
                    unfinished.update([] if target.kind == "broadcast" else [number])
                    try:
                        await target.send(kv, number, HOPS)
                    except QueueFullError:
                        unfinished.discard(number)
                        raise
            await check_other_recipes(kv, endpoint, step)
        for stage in stages:
            stage.start()
        await eventually(lambda: not unfinished)
        await check_other_recipes(kv, endpoint, STEPS)
    finally:
        for stage in stages:
            await stage.stop()
            await stage.client.close()


@pytest_asyncio.fixture
async def store(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> AsyncIterator[tuple[Client, str]]:
    shorten_waits(monkeypatch)
    caplog.set_level(logging.CRITICAL, "recipes")
    with NodeProcess(args=["--unsafe-no-fsync", "--quota-backend-bytes", str(QUOTA_BYTES)]) as server:
        async with Client(server.endpoint, timeout=60) as kv:
            yield kv, server.endpoint


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(2, 20))])
async def test_backlogs_stop_no_other_recipe_and_drain(store, seed: int) -> None:
    await run_model(*store, seed)


async def test_model_fails_if_each_topic_limits_only_itself(store, monkeypatch: pytest.MonkeyPatch) -> None:
    ignore_used_space(monkeypatch)
    with pytest.raises(ClientError, match="space exceeded"):
        await run_model(*store, 0)
