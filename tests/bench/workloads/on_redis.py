"""The same programs with redis-py and Dramatiq, on a Redis that is as durable as one member.

The libraries are imported lazily, so that the other columns can be measured without them.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import threading
import uuid
from collections.abc import Callable
from importlib.metadata import version
from importlib.util import find_spec
from typing import TYPE_CHECKING

from tests.bench.workloads.programs import NAME, VALUE, Done, handler
from tests.support.processes import ServerProcess

if TYPE_CHECKING:
    from dramatiq import Actor

LIBRARIES = ("redis", "dramatiq")
TTL_SECONDS = 10


def missing() -> list[str]:
    """Return the missing dependencies, each with its installation command."""
    found = [f"{name} is not installed: pip install -e '.[bench]'" for name in LIBRARIES if not find_spec(name)]
    if not shutil.which("redis-server"):
        found.append(
            "redis-server is not installed: micromamba create -p DIR -c conda-forge redis-server, and add DIR/bin to "
            "PATH; or apt-get install redis-server"
        )
    return found


def versions() -> str:
    """Return the versions of the server and the libraries."""
    server = subprocess.check_output(["redis-server", "--version"], text=True).partition("v=")[2].split()[0]
    return f"Redis {server} with `appendfsync always`, redis-py {version('redis')}, Dramatiq {version('dramatiq')}"


class RedisProcess(ServerProcess):
    """One Redis server that syncs each write before it responds."""

    def command(self) -> list[str]:
        """Return the command line."""
        place = ["--bind", "127.0.0.1", "--port", str(self.port), "--dir", str(self.data_dir)]
        return ["redis-server", *place, "--appendonly", "yes", "--appendfsync", "always", "--save", ""]

    def _healthy(self) -> bool:
        return "Ready to accept connections" in self.log_tail()


def blocking_lock(endpoint: str, done: Done) -> None:
    """Acquire and release a lock."""
    from redis import Redis

    client = Redis.from_url(f"redis://{endpoint}")
    while True:
        with client.lock(NAME, timeout=TTL_SECONDS):
            done()


def blocking_get(endpoint: str, done: Done) -> None:
    """Read one key."""
    from redis import Redis

    client = Redis.from_url(f"redis://{endpoint}")
    client.set(NAME, VALUE)
    while True:
        client.get(NAME)
        done()


async def locks(endpoint: str, done: Done, *, tasks: int) -> None:
    """Acquire and release one lock per task."""
    from redis.asyncio import Redis

    client = Redis.from_url(f"redis://{endpoint}")

    async def repeat(number: int) -> None:
        while True:
            async with client.lock(f"lock-{number}", timeout=TTL_SECONDS):
                done()

    await asyncio.gather(*map(repeat, range(tasks)))


def _actor(endpoint: str, handle: Callable[[object], None]) -> Actor:
    from dramatiq import actor
    from dramatiq.brokers.redis import RedisBroker

    return actor(handle, actor_name=NAME, broker=RedisBroker(url=f"redis://{endpoint}"))


def fill_queue(endpoint: str, items: int) -> None:
    """Put the backlog, which is not measured. These are the writes of ``actor.send``, in bulk."""
    actor = _actor(endpoint, lambda item: None)
    ids = [str(uuid.uuid4()) for _ in range(items)]
    messages = {id: actor.message_with_options(args=(VALUE,), redis_message_id=id).encode() for id in ids}
    queue = f"{actor.broker.namespace}:{actor.queue_name}"
    with actor.broker.client as client:
        client.hset(f"{queue}.msgs", mapping=messages)
        client.rpush(queue, *ids)


def blocking_worker(endpoint: str, done: Done, *, threads: int, seconds: float) -> None:
    """Run a worker process, as the ``dramatiq`` command does."""
    from dramatiq import Worker

    broker = _actor(endpoint, handler(done, seconds)).broker
    broker.emit_after("process_boot")
    Worker(broker, worker_threads=threads).start()
    threading.Event().wait()
