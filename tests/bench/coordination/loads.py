"""The loads. Each is written once, and runs on every product's client."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from itertools import count
from queue import SimpleQueue

from tests.bench.coordination.brokers import PAGE_MESSAGES, Broker, Event
from tests.bench.coordination.coordinators import Coordinator, RedisPy, Settings
from tests.bench.coordination.meter import Meter
from tests.bench.load import LoadError

FILLING_PUBLISHERS = 200

GROUP_RUNS = 4
"""A group is measured for this many times as long as other loads, because it begins by filling its buffers."""


async def _connect(kind: type[Broker], meter: Meter, backlog: int = 0, keys: int = 0) -> Broker:
    """Return a client of a new topic, or of the one that :func:`fill` has given this many messages."""
    keys = keys if kind.has_ordering_keys else 0
    broker = kind(meter.endpoint, f"backlog-{backlog}-{keys}" if backlog else meter.name)
    await broker.connect()
    return broker


async def publish(kind: type[Broker], meter: Meter, publishers: int, backlog: int = 0, keys: int = 0) -> None:
    """Publish from concurrent tasks, each waiting for its acknowledgement."""
    broker = await _connect(kind, meter, backlog, keys)
    remaining = iter(range(backlog)) if backlog else count()

    async def publisher() -> None:
        for number in remaining:
            await broker.publish(number % keys if keys else None)
            meter.tick()

    await asyncio.gather(*(publisher() for _ in range(publishers)))


async def fill(kind: type[Broker], meter: Meter, backlog: int, keys: int) -> None:
    """Create the topic that all rounds of :func:`replay` and :func:`drain` read."""
    meter.expect(backlog)
    await publish(kind, meter, FILLING_PUBLISHERS, backlog, keys)


async def fan_out(kind: type[Broker], meter: Meter, subscribers: int) -> None:
    """Publish each message once every subscriber has the previous one, and count the deliveries."""
    broker = await _connect(kind, meter)
    deliveries = count(1)
    completed = asyncio.Semaphore(0)

    def received() -> None:
        if next(deliveries) % subscribers == 0:
            completed.release()

    async with asyncio.TaskGroup() as tasks:
        for _ in range(subscribers):
            tasks.create_task(broker.follow(received, page=1))
        while True:
            await broker.publish()
            await completed.acquire()
            meter.tick(subscribers)


async def replay(kind: type[Broker], meter: Meter, backlog: int) -> None:
    """Read a whole topic."""
    broker = await _connect(kind, meter, backlog)
    meter.expect(backlog)
    await broker.follow(meter.tick, PAGE_MESSAGES)


async def drain(kind: type[Broker], meter: Meter, backlog: int) -> None:
    """Handle a backlog in a new consumer group. The measurement begins with the first message."""
    handled = count()

    async def handler(event: Event) -> None:
        if next(handled):
            meter.tick()
        else:
            meter.expect(backlog - 1, runs_max=GROUP_RUNS)

    broker = await _connect(kind, meter, backlog)
    await broker.consume(meter.name, handler)


async def drain_batches(kind: type[Broker], meter: Meter, backlog: int, keys: int) -> None:
    """Like :func:`drain`, with a handler that takes a list."""
    handled = count()

    async def handler(events: list[Event]) -> None:
        if next(handled):
            meter.tick(len(events))
        else:
            meter.expect(backlog - len(events), runs_max=GROUP_RUNS)

    broker = await _connect(kind, meter, backlog, keys)
    await broker.consume_batches(meter.name, handler)


def _repeat_on_threads(step: Callable[[Coordinator], None], clients: list[Coordinator]) -> None:
    def repeat(client: Coordinator) -> None:
        while True:
            step(client)

    pool = ThreadPoolExecutor(len(clients))
    next(as_completed([pool.submit(repeat, client) for client in clients])).result()


def lock(kind: type[Coordinator | RedisPy], meter: Meter, threads: int, locks: int, hold_seconds: float = 0) -> None:
    """Acquire and release, with one client per thread.

    Raises:
        LoadError: two clients held the same lock.
    """
    names = [f"{meter.name}-{thread % locks}" for thread in range(threads)]
    guards = {name: threading.Lock() for name in names}
    guard_of = {kind(meter.endpoint, name): guards[name] for name in names}

    def cycle(client: Coordinator | RedisPy) -> None:
        meter.begin_wait(client)
        with client.lock:
            meter.end_wait(client)
            if not guard_of[client].acquire(blocking=False):
                raise LoadError("two clients held the same lock")
            if hold_seconds:
                time.sleep(hold_seconds)
            meter.tick()
            guard_of[client].release()

    _repeat_on_threads(cycle, list(guard_of))


def elect(kind: type[Coordinator], meter: Meter, candidates: int) -> None:
    """Pass the leadership on: each leader resigns immediately, and campaigns again."""
    clients = [kind(meter.endpoint, meter.name) for _ in range(candidates)]
    _repeat_on_threads(lambda client: client.lead(meter.tick), clients)


def reload(kind: type[Coordinator], meter: Meter) -> None:
    """Time a change of a setting, from the writer's call to another client's callback."""
    writer, reader = (kind(meter.endpoint, meter.name) for _ in range(2))
    arrivals: SimpleQueue[float] = SimpleQueue()
    reader.watch_settings(lambda: arrivals.put(time.monotonic()))
    for number in count(1):
        began = time.monotonic()
        writer.write_settings(Settings(number=number))
        meter.latency(arrivals.get() - began)


def discover(kind: type[Coordinator], meter: Meter) -> None:
    """Time a registration, from the instance's call to another client's callback."""
    instance, reader = (kind(meter.endpoint, meter.name) for _ in range(2))
    arrivals: SimpleQueue[float] = SimpleQueue()
    reader.watch_instances(lambda: arrivals.put(time.monotonic()))
    while True:
        began = time.monotonic()
        with instance.registered():
            meter.latency(arrivals.get() - began)
        # Wait until the reader has also seen the instance's removal.
        arrivals.get()
