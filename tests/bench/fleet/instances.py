"""A process that runs many instances of one service.

It reads commands from its input: ``declare COUNT``, ``start``, ``replace`` and ``release``. It prints a line for each
event.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext
from itertools import cycle

from recipes import Service

SERVICE = "fleet"
TASKS = [f"{SERVICE}.task{number}" for number in range(30)]
CRON_JOBS = [f"{SERVICE}.job{number}" for number in range(10)]
TOPICS = [f"topic{number}" for number in range(5)]

BROADCASTS = "broadcasts"

POOLS = ["default", "imports"]
CONCURRENCY = 20

JOIN_ROUND_TRIPS = 15

LEAP_DAY = "0 3 29 2 *"


def report(event: str) -> None:
    print(event, flush=True)


def task_handler(released: asyncio.Event) -> Callable[..., Awaitable[None]]:
    async def handle(probe: str, hold: bool = False) -> None:
        if hold:
            report(f"claimed {probe}")
            await released.wait()
        report(f"task {probe}")

    return handle


def declare_extras(service: Service) -> None:
    service.limit("login", 5, per=60)
    service.resource(nullcontext())

    @service.around
    def hook(call: object) -> Iterator[None]:
        yield

    @service.subscribe(BROADCASTS, broadcast=True)
    async def invalidate(probe: str) -> None:
        report(f"broadcast {probe}")


def declare(endpoints: str, ttl: int, released: asyncio.Event) -> Service:
    """Return an instance. Each declaration gets a function of its own."""
    service = Service(SERVICE, endpoints=endpoints, ttl=ttl, concurrency=CONCURRENCY, pools=POOLS)
    for name, pool in zip(TASKS, cycle(POOLS)):
        service.task(name=name, pool=pool)(task_handler(released))
    declare_extras(service)
    for name in CRON_JOBS:

        @service.cron(LEAP_DAY, name=name)
        async def run() -> None:
            report("cron")

    for name in TOPICS:

        @service.subscribe(name)
        async def handle(probe: str) -> None:
            report(f"message {probe}")

    @service.leader("reconciler")
    async def lead() -> None:
        report("leader")
        await asyncio.Future()

    return service


async def start(service: Service) -> None:
    """Start an instance, and wait about as long as its handlers take to join their lists.

    Hundreds of instances share this event loop. Started together, they would time out waiting for it.
    """
    await service.start()
    for _ in range(JOIN_ROUND_TRIPS):
        await service.client.get("probe", timeout=600)


async def main(endpoints: str, ttl: int) -> None:
    released = asyncio.Event()
    declared: list[Service] = []
    while words := (await asyncio.to_thread(sys.stdin.readline)).split():
        match words:
            case ["declare", count]:
                declared = [declare(endpoints, ttl, released) for _ in range(int(count))]
            case ["start"]:
                for service in declared:
                    await start(service)
            case ["replace"]:
                await declared.pop(0).stop()
                declared.append(declare(endpoints, ttl, released))
                await declared[-1].start()
            case ["release"]:
                released.set()
        report(f"done {words[0]}")


if __name__ == "__main__":
    # Make full garbage collections rare. With the tasks of hundreds of instances, each one pauses the process for
    # seconds.
    gc.set_threshold(10_000, 10, 1_000_000)
    # Shorten the GIL switch interval. The thread that renews the leases of hundreds of instances waits this long for
    # the GIL after each system call.
    sys.setswitchinterval(0.0005)
    # Hide warnings, because every instance would warn about the outage that the benchmark causes.
    logging.basicConfig(level=logging.ERROR)
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
