"""The applications of the storage soak. Each loop runs until it is cancelled, and survives outages."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

import pytest

from recipes import AcquireTimeoutError, Client, ClientError, Get, Job, Lock, Put, Queue, Registry, Topic
from recipes.errors import NO_SPACE_TEXT, SessionLostError, is_transient
from tests.campaigns.storage_soak.record import Record
from tests.recipes.backlogs.stores import ignore_used_space

VALUE_BYTES = (100, 100_000)
WINDOW = 3
"""A producer waits while so many of its values are unread: live data stays small, and no unread message is trimmed."""

PACE_SECONDS = 0.15
"""Between two locks or registrations, and before a retry."""

TTL = 5
ORDERS, NEWS, RUNAWAY = "orders", "news", "runaway"


@contextmanager
def filling_the_store() -> Iterator[None]:
    """Turn off the library's limit of backlogs. These campaigns test the server, which other clients can still fill."""
    with pytest.MonkeyPatch.context() as patch:
        ignore_used_space(patch)
        yield


def checksum(value: bytes) -> bytes:
    """Return what identifies a value."""
    return hashlib.sha256(value).digest()


class Load:
    """Locks, registrations, a queue, a topic, and a producer that runs away.

    Attributes:
        paused: Whether the ordinary producers write nothing new.
    """

    def __init__(self, kv: Client, record: Record, seed: int) -> None:
        self._kv = kv
        self._record = record
        self._rng = Random(seed)
        self._queues = {name: Queue(kv, name, max_tries=1000, retry_delay=0) for name in (ORDERS, RUNAWAY)}
        self._topic = Topic(kv, NEWS, keep_messages=WINDOW + 1)
        # These items reached a consumer before their producer received its response.
        self._early: set[bytes] = set()
        self._read = {name: asyncio.Event() for name in (ORDERS, NEWS, RUNAWAY)}
        self._counter = 0
        self.paused = False
        record.unread = {name: set() for name in self._read}

    def coordination_loops(self) -> list[Coroutine[Any, Any, None]]:
        """Return the loops that a full store must not reject."""
        return [self._repeat("locks", self._lock), self._repeat("registrations", self._register)]

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        """Return the loops of the well-behaved applications."""
        return [
            *self.coordination_loops(),
            self._produce(ORDERS, lambda value: self._queues[ORDERS].put(value)),
            self._produce(NEWS, lambda value: self._topic.publish(value, id=checksum(value).hex()[:16])),
            self.work(ORDERS),
            self._subscribe(),
        ]

    async def attempt(self, name: str, step: Awaitable[object]) -> bool | None:
        """Return True after a success, False if the store is full, None after an outage or an overload."""
        try:
            await step
        except (ClientError, SessionLostError, AcquireTimeoutError) as error:
            is_full = isinstance(error, ClientError) and NO_SPACE_TEXT in error.message
            if isinstance(error, ClientError) and not is_transient(error):
                raise
            self._record.counts[f"{name} {'rejected' if is_full else 'interrupted'}"] += 1
            await asyncio.sleep(PACE_SECONDS)
            return False if is_full else None
        self._record.counts[name] += 1
        return True

    # operations that a full store must never reject

    async def _repeat(self, name: str, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            if await self.attempt(name, step()) is False:
                self._record.errors.append(f"refused: one of the {name}, for lack of space")
            await asyncio.sleep(PACE_SECONDS)

    async def _lock(self) -> None:
        """Increment a counter in place, under a lock."""
        async with Lock(self._kv, "locks/counter", ttl=TTL, timeout=2 * TTL) as held:
            written = self._counter + 1
            result = await self._kv.txn(when=[held.guard()], then=[Get("counter"), Put("counter", str(written))])
            if result:
                stored = result.range(0).first
                if (0 if stored is None else int(stored.text)) < self._counter:
                    self._record.errors.append(f"lost: the counter was {self._counter} and is {stored}")
                self._counter = written

    async def _register(self) -> None:
        async with Registry(self._kv).register("web", "192.0.2.1:80", metadata={"zone": "a"}, ttl=TTL):
            pass

    # producers

    async def _produce(self, name: str, send: Callable[[bytes], Awaitable[object]]) -> None:
        while True:
            while len(self._record.unread[name]) >= WINDOW:
                self._read[name].clear()
                await self._read[name].wait()
            if self.paused:
                await asyncio.sleep(PACE_SECONDS)
                continue
            value = self._rng.randbytes(self._rng.randint(*VALUE_BYTES))
            while not await self.attempt(name, send(value)):
                pass
            self._acknowledged(name, value)
            self._record.written += len(value)

    async def run_away(self, full: asyncio.Event) -> None:
        """Put items that nobody takes, smaller ones after each rejection; set ``full`` when even the smallest is."""
        smallest, size = VALUE_BYTES
        while True:
            value = self._rng.randbytes(size)
            outcome = await self.attempt(RUNAWAY, self._queues[RUNAWAY].put(value))
            if outcome:
                self._acknowledged(RUNAWAY, value)
            elif outcome is False:
                if size == smallest:
                    full.set()
                size = max(smallest, size // 10)

    def _acknowledged(self, name: str, value: bytes) -> None:
        if (found := checksum(value)) in self._early:
            self._early.remove(found)
        else:
            self._record.unread[name].add(found)

    # consumers

    async def work(self, name: str) -> None:
        """Consume a queue."""

        async def handle(job: Job) -> None:
            self._seen(name, job.value)

        await self._queues[name].run(handle, concurrency=4, ttl=TTL)

    async def _subscribe(self) -> None:
        async with self._topic.subscribe(replay=True) as subscriber:
            async for message in subscriber.messages():
                self._seen(NEWS, message.value)

    def _seen(self, name: str, value: bytes) -> None:
        if (found := checksum(value)) in self._record.unread[name]:
            self._record.unread[name].remove(found)
            self._read[name].set()
        else:
            self._early.add(found)
