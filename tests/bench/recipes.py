"""``python -m tests.bench.recipes``: what the recipes do on our node and on genuine etcd, and other libraries' locks.

One client process with all contenders, subscribers or views in it, one server at a time, in turn. kazoo's row needs
ZooKeeper (Debian: ``apt-get install zookeeper``) and ``pip install kazoo``; without them it is left out, and said so.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import shutil
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import aetcd
from pydantic import BaseModel

from recipes import Client, Election, HotConfig, Lock, Registry, Resync, Topic
from tests.support.etcd import GenuineEtcd
from tests.support.processes import NodeProcess, ServerProcess

TTL_SECONDS = 60
ZOOKEEPER_JARS = "/usr/share/java/*:/etc/zookeeper/conf_example"

Measure = Callable[[str, float], Awaitable[dict[str, float]]]
"""Takes an endpoint and the seconds a run lasts, answers figures by name."""


async def _clients(stack: AsyncExitStack, endpoint: str, count: int) -> list[Client]:
    return [await stack.enter_async_context(Client(endpoint, timeout=60)) for _ in range(count)]


def locks(contenders: int) -> Measure:
    """Contenders that take one lock again and again, as the README does, each with a connection of its own."""

    async def measure(endpoint: str, seconds: float) -> dict[str, float]:
        name = f"bench/lock-{contenders}"
        async with AsyncExitStack() as stack:
            clients = await _clients(stack, endpoint, contenders)
            return await _contend([Lock(client, name) for client in clients], contenders, seconds)

    return measure


async def _contend(locks: list[Lock] | list[aetcd.locks.Lock], contenders: int, seconds: float) -> dict[str, float]:
    taken = 0
    released_at = 0.0
    waits: list[float] = []
    end = time.perf_counter() + seconds

    async def contend(lock: Lock | aetcd.locks.Lock) -> None:
        nonlocal taken, released_at
        while time.perf_counter() < end:
            await lock.acquire()
            if released_at:
                waits.append(time.perf_counter() - released_at)
            taken += 1
            released_at = time.perf_counter()
            await lock.release()

    started = time.perf_counter()
    await asyncio.gather(*map(contend, locks))
    spent = time.perf_counter() - started
    return {
        f"lock, {contenders} contenders (locks/s)": taken / spent,
        f"lock, {contenders} contenders: hand-off (ms)": statistics.median(waits) * 1000 if waits else float("nan"),
    }


def aetcd_locks(contenders: int) -> Measure:
    """The same with aetcd's lock."""

    async def measure(endpoint: str, seconds: float) -> dict[str, float]:
        host, _, port = endpoint.partition(":")
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(aetcd.Client(host=host, port=int(port), timeout=60))
                for _ in range(contenders)
            ]
            return await _contend(
                [client.lock(b"bench/aetcd-%d" % contenders, ttl=TTL_SECONDS) for client in clients],
                contenders,
                seconds,
            )

    return measure


async def takeover(endpoint: str, seconds: float) -> dict[str, float]:
    """How long nobody leads when a leader resigns and others wait."""
    found = []
    async with AsyncExitStack() as stack:
        clients = await _clients(stack, endpoint, 2)
        elections = [Election(client, "bench/election", ttl=TTL_SECONDS) for client in clients]
        leadership = await elections[0].campaign("0")
        end = time.perf_counter() + seconds
        number = 0
        while time.perf_counter() < end:
            number += 1
            waiting = asyncio.create_task(elections[number % 2].campaign(str(number)))
            await _until_queued(clients[0], "bench/election/", 2)
            started = time.perf_counter()
            await leadership.resign()
            leadership = await waiting
            found.append(time.perf_counter() - started)
        await leadership.resign()
    return {"election: takeover after a resignation (ms)": statistics.median(found) * 1000}


async def _until_queued(client: Client, prefix: str, count: int) -> None:
    async with client.watch(prefix, prefix=True) as changes:
        if len(await client.range(prefix, prefix=True)) >= count:
            return
        async for _ in changes:
            if len(await client.range(prefix, prefix=True)) >= count:
                return


async def discovery(endpoint: str, seconds: float) -> dict[str, float]:
    """How long an update of a service takes to reach 1,000 views on 10 clients."""
    views_count = 1000
    found = []
    async with AsyncExitStack() as stack:
        clients = await _clients(stack, endpoint, 10)
        registration = await stack.enter_async_context(
            Registry(clients[0]).register("bench", "10.0.0.1:1", instance_id="one", ttl=TTL_SECONDS)
        )
        views = [
            await stack.enter_async_context(Registry(clients[number % 10]).discover("bench"))
            for number in range(views_count)
        ]
        end = time.perf_counter() + seconds
        number = 0
        while time.perf_counter() < end:
            number += 1
            version = str(number)
            waiting = [
                asyncio.create_task(view.wait_for(lambda seen, wanted=version: seen.instances[0].version == wanted))
                for view in views
            ]
            await asyncio.sleep(0)
            started = time.perf_counter()
            await registration.update(version=version)
            await asyncio.gather(*waiting)
            found.append(time.perf_counter() - started)
    return {"discovery: an update reaches 1,000 views (ms)": statistics.median(found) * 1000}


def pubsub(subscribers: int) -> Measure:
    """Messages published one after the other until every subscriber has them all."""

    async def measure(endpoint: str, seconds: float) -> dict[str, float]:
        published: list[float] = []
        latencies: list[float] = []
        finished = asyncio.Event()
        async with AsyncExitStack() as stack:
            clients = await _clients(stack, endpoint, min(subscribers, 10) + 1)
            topic = Topic(clients[0], f"bench-{subscribers}")
            first = await topic.publish("first")

            async def follow(client: Client) -> None:
                async with Topic(client, f"bench-{subscribers}").subscribe(after=first) as messages:
                    number = 0
                    while not (finished.is_set() and number == len(published)):
                        message = await messages.next()
                        assert not isinstance(message, Resync)
                        latencies.append(time.perf_counter() - published[int(message.text)])
                        number = int(message.text) + 1

            followers = [
                asyncio.create_task(follow(clients[1 + number % (len(clients) - 1)])) for number in range(subscribers)
            ]
            started = time.perf_counter()
            while time.perf_counter() < started + seconds:
                published.append(time.perf_counter())
                await topic.publish(str(len(published) - 1))
            finished.set()
            published.append(time.perf_counter())
            await topic.publish(str(len(published) - 1))
            await asyncio.gather(*followers)
            spent = time.perf_counter() - started
        return {
            f"topic, {subscribers} subscribers (messages/s)": len(published) / spent,
            f"topic, {subscribers} subscribers: latency (ms)": statistics.median(latencies) * 1000,
        }

    return measure


class Settings(BaseModel):
    """The configuration that is changed."""

    number: int = 0


async def configuration(endpoint: str, seconds: float) -> dict[str, float]:
    """How long a change takes from its publication until 100 programs hold it."""
    found = []
    async with AsyncExitStack() as stack:
        clients = await _clients(stack, endpoint, 10)
        configs = [
            await stack.enter_async_context(
                HotConfig(clients[number % 10], "bench/config", model=Settings, default=Settings())
            )
            for number in range(100)
        ]
        end = time.perf_counter() + seconds
        number = 0
        while time.perf_counter() < end:
            number += 1
            waiting = [
                asyncio.create_task(config.wait_for(lambda current, wanted=number: current.number == wanted))
                for config in configs
            ]
            await asyncio.sleep(0)
            started = time.perf_counter()
            await configs[0].publish(Settings(number=number))
            await asyncio.gather(*waiting)
            found.append(time.perf_counter() - started)
    return {"configuration: a change reaches 100 programs (ms)": statistics.median(found) * 1000}


def kazoo_locks(contenders: int) -> Measure:
    """The same with kazoo's lock, a thread for each contender."""

    async def measure(endpoint: str, seconds: float) -> dict[str, float]:
        return await asyncio.to_thread(_kazoo_locks, endpoint, contenders, seconds)

    return measure


def _kazoo_locks(endpoint: str, contenders: int, seconds: float) -> dict[str, float]:
    from kazoo.client import KazooClient  # only where it is installed

    logging.getLogger("kazoo").setLevel(logging.CRITICAL)
    clients = [KazooClient(endpoint, timeout=TTL_SECONDS) for _ in range(contenders)]
    for client in clients:
        client.start(timeout=60)
    taken: list[int] = []
    waits: list[float] = []
    released_at = [0.0]
    end = time.perf_counter() + seconds

    def contend(client: KazooClient) -> None:
        lock = client.Lock(f"/bench/lock-{contenders}")
        while time.perf_counter() < end:
            lock.acquire()
            if released_at[0]:
                waits.append(time.perf_counter() - released_at[0])
            taken.append(1)
            released_at[0] = time.perf_counter()
            lock.release()

    threads = [threading.Thread(target=contend, args=[client]) for client in clients]
    started = time.perf_counter()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    spent = time.perf_counter() - started
    for client in clients:
        client.stop()
        client.close()
    return {
        f"lock, {contenders} contenders (locks/s)": len(taken) / spent,
        f"lock, {contenders} contenders: hand-off (ms)": statistics.median(waits) * 1000,
    }


class ZooKeeper(ServerProcess):
    """One ZooKeeper server of Debian's package."""

    def command(self) -> list[str]:
        """Return the command line."""
        self.data_dir.mkdir(parents=True, exist_ok=True)
        settings = self.data_dir / "zoo.cfg"
        settings.write_text(
            f"dataDir={self.data_dir}\nclientPort={self.port}\nclientPortAddress=127.0.0.1\ntickTime=2000\n"
            "maxClientCnxns=0\nadmin.enableServer=false\n"
        )
        return ["java", "-cp", ZOOKEEPER_JARS, "org.apache.zookeeper.server.ZooKeeperServerMain", str(settings)]

    def _healthy(self) -> bool:
        from kazoo.client import KazooClient
        from kazoo.handlers.threading import KazooTimeoutError

        client = KazooClient(self.endpoint)
        try:
            client.start(timeout=2)
        except KazooTimeoutError:
            return False
        finally:
            client.stop()
            client.close()
        return True


@dataclass(frozen=True, slots=True)
class Contestant:
    """A column of the table: a server, and what is measured on it."""

    name: str
    server: type[ServerProcess]
    measures: tuple[Measure, ...]


CONTENDERS = (1, 10, 100)
FAMILY: tuple[Measure, ...] = (
    *map(locks, CONTENDERS),
    takeover,
    discovery,
    *map(pubsub, (1, 100, 1000)),
    configuration,
)


def contestants() -> Iterator[Contestant]:
    """Return the columns."""
    yield Contestant("kvserver", NodeProcess, FAMILY)
    yield Contestant("etcd", GenuineEtcd, FAMILY)
    yield Contestant("etcd, aetcd", GenuineEtcd, tuple(map(aetcd_locks, CONTENDERS)))
    if find_spec("kazoo") and shutil.which("java") and Path("/usr/share/java/zookeeper.jar").exists():
        yield Contestant("ZooKeeper, kazoo", ZooKeeper, tuple(map(kazoo_locks, CONTENDERS)))
    else:
        print("kazoo or ZooKeeper is not installed: left out", file=sys.stderr)


@contextmanager
def running(server: type[ServerProcess], directory: str) -> Iterator[ServerProcess]:
    """Start a server with its data on the chosen disk."""
    path = Path(tempfile.mkdtemp(prefix="bench-", dir=directory))
    process = server(data_dir=path)
    try:
        with process:
            yield process
    finally:
        shutil.rmtree(path, ignore_errors=True)


def main() -> int:
    """Measure and print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.recipes", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="runs of everything")
    parser.add_argument("--seconds", type=float, default=2.0, help="length of a run")
    parser.add_argument("--only", default="", help="only measures whose name contains this word")
    parser.add_argument("--dir", default="/var/tmp", help="where the data lies; a disk, not a tmpfs")
    options = parser.parse_args()
    columns = list(contestants())
    found: dict[str, dict[str, list[float]]] = {}
    for number in range(options.rounds):
        for column in columns:
            with running(column.server, options.dir) as process:
                for measure in column.measures:
                    if options.only not in getattr(measure, "__qualname__", ""):
                        continue
                    for name, value in asyncio.run(_measured(measure, process.endpoint, options.seconds)).items():
                        found.setdefault(name, {}).setdefault(column.name, []).append(value)
                        print(f"  {number + 1}, {column.name}: {name}: {value:,.1f}", file=sys.stderr, flush=True)
    names = [column.name for column in columns]
    width = max(map(len, found))
    print(f"medians of {options.rounds} runs of {options.seconds:g} s\n")
    print(" " * width, *(f"{name:>18}" for name in names))
    for title, values in found.items():
        figures = [f"{statistics.median(values[name]):,.1f}" if name in values else "" for name in names]
        print(f"{title:<{width}}", *(f"{figure:>18}" for figure in figures))
    return 0


async def _measured(measure: Measure, endpoint: str, seconds: float) -> dict[str, float]:
    return await measure(endpoint, seconds)


if __name__ == "__main__":
    sys.exit(main())
