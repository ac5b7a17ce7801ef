"""The channel layer and the Socket.IO manager beside those for Redis: ``make bench NAME=fanout``.

One process sends 100 bytes at a time to a group or a room, which has one member in each of two other processes. No
WebSocket is involved. kvserver syncs each write to disk. Redis does not sync, or persist at all, as is usual for this.

The second table shows what a steady rate of sends does to a fourth process, which takes an uncontended lock 50 times
per second, and holds another lock and a registration with short leases. The command fails if that process loses either,
or if its median time to acquire the lock more than doubles.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing import get_context
from multiprocessing.connection import Connection
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from time import monotonic

import socketio

from recipes import Client, Lock, Registry
from tests.bench.markdown import number, table
from tests.bench.redis_server import RedisProcess, missing, versions
from tests.recipes.fanout.sites import Group, Peer, Room
from tests.support.processes import NodeProcess
from tests.support.waiting import eventually

RECEIVERS = 2
TEXT = "x" * 100
SINGLE_SENDS = 100
SINGLE_SENDS_PER_SECOND = 100
BURST_SENDERS = 20
BURST_SENDS_EACH = 50
LOCKS_PER_SECOND = 50
LEASE_SECONDS = 3
IDLE_SECONDS = 3
LOADED_SECONDS = 8


class VolatileRedis(RedisProcess):
    def command(self) -> list[str]:
        return [*super().command(), "--appendonly", "no"]


class RedisGroup(Group):
    def __init__(self, endpoints: str) -> None:
        from channels_redis.core import RedisChannelLayer

        host = {"address": f"redis://{endpoints}", "socket_timeout": None}
        # With its default capacity of 100 messages, the channel layer would drop part of a burst.
        self.layer = RedisChannelLayer([host], capacity=2 * BURST_SENDERS * BURST_SENDS_EACH)


class RedisPubSubGroup(Group):
    def __init__(self, endpoints: str) -> None:
        from channels_redis.pubsub import RedisPubSubChannelLayer

        self.layer = RedisPubSubChannelLayer([f"redis://{endpoints}"])


class RedisRoom(Room):
    def __init__(self, endpoints: str) -> None:
        self.manager = socketio.AsyncRedisManager(f"redis://{endpoints}")

    async def join(self) -> None:
        await super().join()
        await eventually(lambda: self.manager.pubsub is not None and self.manager.pubsub.subscribed)


OURS = {"`ChannelLayer`": Group, "`AsyncManager`": Room}
ON_REDIS = {
    "`RedisChannelLayer`": RedisGroup,
    "`RedisPubSubChannelLayer`": RedisPubSubGroup,
    "`AsyncRedisManager`": RedisRoom,
}

Program = Callable[..., Awaitable[None]]


def _run(program: Program, *args: object) -> None:
    asyncio.run(program(*args))


@contextmanager
def processes(count: int, program: Program, *args: object) -> Iterator[list[Connection]]:
    """Run a program in new processes, and yield their pipes once each has reported that it is ready."""
    context = get_context("spawn")
    pipes = []
    with ExitStack() as stack:
        for _ in range(count):
            ours, theirs = context.Pipe()
            with theirs:
                process = context.Process(target=_run, args=(program, theirs, *args))
                process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(ours)
        for pipe in pipes:
            pipe.recv()
        yield pipes


async def paced(step: Callable[[], Awaitable[object]], count: int, per_second: float) -> None:
    """Start steps at random times, as independent users would, without waiting for the earlier ones."""
    due = monotonic()
    async with asyncio.TaskGroup() as steps:
        for _ in range(count):
            due += random.expovariate(per_second)
            await asyncio.sleep(due - monotonic())
            steps.create_task(step())


async def receive(pipe: Connection, kind: type[Peer], endpoint: str) -> None:
    """For each requested number of messages, report their delays."""
    peer = kind(endpoints=endpoint)
    await peer.join()
    pipe.send("ready")
    while count := await asyncio.to_thread(pipe.recv):
        delays = []
        for _ in range(count):
            [(sent_at, _)] = await peer.receive()
            delays.append(monotonic() - sent_at)
        pipe.send(delays)


async def take_locks(pipe: Connection, endpoint: str) -> None:
    """For each requested duration, report the times to acquire a lock, and how many of its own keys are gone."""

    async def own_keys() -> set[int]:
        return {item.create_revision for prefix in ("held/", "services/") async for item in kv.scan(prefix)}

    async with (
        Client(endpoint, namespace=f"{os.getpid()}/") as kv,
        Lock(kv, "held", ttl=LEASE_SECONDS, on_lost="event"),
        Registry(kv).register("web", "127.0.0.1:80", ttl=LEASE_SECONDS),
    ):
        at_start = await own_keys()
        assert len(at_start) == 2
        lock = Lock(kv, "timed")
        pipe.send("ready")
        while seconds := await asyncio.to_thread(pipe.recv):
            times = []
            end = monotonic() + seconds
            while (began := monotonic()) < end:
                async with lock:
                    times.append(monotonic() - began)
                await asyncio.sleep(began + 1 / LOCKS_PER_SECOND - monotonic())
            pipe.send((times, len(at_start - await own_keys())))


class Sender:
    """Sends the loads, and waits until every receiver has every message."""

    def __init__(self, peer: Peer, receivers: list[Connection]) -> None:
        self._peer = peer
        self._receivers = receivers

    async def _send(self) -> None:
        await self._peer.send([monotonic(), TEXT])

    async def _delays(self, count: int, sending: Awaitable[object]) -> list[float]:
        for pipe in self._receivers:
            pipe.send(count)
        await sending
        return [delay for pipe in self._receivers for delay in await asyncio.to_thread(pipe.recv)]

    async def singly(self) -> tuple[float, float]:
        """Return the median milliseconds until a send returns, and until it is received."""
        times = []

        async def send_all() -> None:
            for _ in range(SINGLE_SENDS):
                await asyncio.sleep(1 / SINGLE_SENDS_PER_SECOND)
                began = monotonic()
                await self._send()
                times.append(monotonic() - began)

        delays = await self._delays(SINGLE_SENDS, send_all())
        return 1000 * median(times), 1000 * median(delays)

    async def burst(self) -> float:
        """Return the delivered sends per second."""

        async def send_all() -> None:
            for _ in range(BURST_SENDS_EACH):
                await self._send()

        count = BURST_SENDERS * BURST_SENDS_EACH
        began = monotonic()
        await self._delays(count, asyncio.gather(*(send_all() for _ in range(BURST_SENDERS))))
        return count / (monotonic() - began)

    async def steadily(self, seconds: int, per_second: int) -> None:
        count = seconds * per_second
        await self._delays(count, paced(self._send, count, per_second))


async def speed(kind: type[Peer], endpoint: str, rounds: int) -> list[str]:
    """Return the cells of the first table."""
    with processes(RECEIVERS, receive, kind, endpoint) as receivers:
        sender = Sender(kind(endpoints=endpoint), receivers)
        results = [(*await sender.singly(), await sender.burst()) for _ in range(rounds)]
    send_ms, delivery_ms, rate = map(median, zip(*results, strict=True))
    return [number(send_ms, 2), number(delivery_ms, 2), number(rate)]


async def disturbance(kind: type[Peer], endpoint: str, rounds: int, rate: int) -> tuple[list[str], bool]:
    """Return the cells of the second table, and whether they meet the targets."""
    idle: list[float] = []
    loaded: list[float] = []
    with processes(RECEIVERS, receive, kind, endpoint) as receivers, processes(1, take_locks, endpoint) as [locker]:
        sender = Sender(kind(endpoints=endpoint), receivers)
        for _ in range(rounds):
            locker.send(IDLE_SECONDS)
            idle += locker.recv()[0]
            locker.send(LOADED_SECONDS)
            await sender.steadily(LOADED_SECONDS, rate)
            times, lost = locker.recv()
            loaded += times
    figures = [median(idle), median(loaded), quantiles(idle, n=100)[-1], quantiles(loaded, n=100)[-1]]
    cells = [number(1000 * seconds, 2) for seconds in figures]
    return [*cells, str(lost)], not lost and median(loaded) <= 2 * median(idle)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rate", type=int, default=200, help="sends per second for the second table")
    options = parser.parse_args()
    if problems := missing("redis", "channels_redis"):
        print("Channels and Socket.IO are left out.", *problems, sep="\n  ", file=sys.stderr)
        return 0

    print(versions("channels", "channels_redis", "python-socketio"))
    print("kvserver syncs each write to disk. Redis does not sync here.\n")
    with TemporaryDirectory() as directory, NodeProcess() as node, VolatileRedis(data_dir=directory) as redis:
        lines = [
            [name, *asyncio.run(speed(kind, server.endpoint, options.rounds))]
            for server, kinds in ((node, OURS), (redis, ON_REDIS))
            for name, kind in kinds.items()
        ]
        head = ["", "a single send, ms", "until its delivery, ms", f"sends per second from {BURST_SENDERS} tasks"]
        print(table(head, lines), end="\n\n", flush=True)
        results = {
            name: asyncio.run(disturbance(kind, node.endpoint, options.rounds, options.rate))
            for name, kind in OURS.items()
        }
    latencies = [f"lock {figure} {state}, ms" for figure in ("median", "p99") for state in ("idle", "under load")]
    head = [f"at {options.rate} sends per second", *latencies, "lost leases"]
    print(table(head, [[name, *cells] for name, (cells, _) in results.items()]))
    return int(not all(meets_targets for _, meets_targets in results.values()))


if __name__ == "__main__":
    sys.exit(main())
