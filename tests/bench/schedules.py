"""``python -m tests.bench.schedules``: what stored schedules cost one member, and how fast a burst is enqueued.

One process runs several instances of a service with 30 tasks. The idle traffic is measured without schedules and with
10,000 of them. Then 1,000 of those become due in the same second, while the instances also run the calls.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

from recipes import Client, Service
from recipes.jobs.queue.keys import READY, queue_base
from recipes.service.keys import SCHEDULERS
from tests.bench.fleet.scenario import POLL_SECONDS, QUIET_SECONDS
from tests.bench.fleet.servers import Counters
from tests.support.processes import NodeProcess

INSTANCES = 5
TASKS = 30
STORED = 10_000
DUE = 1_000

BURST_SECONDS_MAX = 5.0

CONCURRENT_WRITES = 100
LEAD = timedelta(seconds=10)
"""The burst is at least this far ahead when its schedules are stored."""

WAIT_SECONDS_MAX = 180

ZONES = ("UTC", "Europe/Berlin", "America/New_York", "Asia/Kolkata", "Australia/Sydney")


def declare(endpoint: str) -> tuple[Service, Any]:
    """Return an instance, and the task that gets the schedules."""
    service = Service("bench", endpoints=endpoint)
    tasks = []
    for number in range(TASKS):

        @service.task(name=f"bench.task{number}")
        async def handle(user: int) -> None: ...

        tasks.append(handle)
    return service, tasks[0]


async def serve(endpoint: str) -> None:
    """Run the instances until the input is closed."""
    async with AsyncExitStack() as stack:
        for _ in range(INSTANCES):
            await stack.enter_async_context(declare(endpoint)[0])
        await asyncio.to_thread(sys.stdin.read)


@asynccontextmanager
async def workers(endpoint: str, kv: Client) -> AsyncIterator[None]:
    command = (sys.executable, "-m", "tests.bench.schedules", "--serve", endpoint)
    process = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE)
    try:
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            while len(await kv.range(SCHEDULERS, prefix=True)) < INSTANCES:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
        yield
    finally:
        await process.communicate(b"")


async def store(task: Any, users: range, time: datetime) -> None:
    """Give each user a daily schedule, in a zone of their own, for the time of day of ``time``."""

    async def store_one(user: int) -> None:
        zone = ZONES[user % len(ZONES)]
        local = time.astimezone(ZoneInfo(zone))
        await task.schedule(f"user-{user}", f"{local.minute} {local.hour} * * *", args=(user,), zone=zone)

    for first in range(0, len(users), CONCURRENT_WRITES):
        await asyncio.gather(*map(store_one, users[first : first + CONCURRENT_WRITES]))


async def idle_messages(node: NodeProcess, seconds: float) -> int:
    """Return how many messages the server receives in this time, apart from lease renewals."""
    await asyncio.sleep(QUIET_SECONDS)
    before = Counters(node)
    await asyncio.sleep(seconds)
    after = Counters(node)
    return round(after.received - before.received - (after.renewals - before.renewals))


async def burst_seconds(kv: Client, task: Any) -> float:
    """Make some schedules due at the next full minute, and return how long after it the last call is enqueued."""
    due = (datetime.now(UTC) + LEAD + timedelta(minutes=1)).replace(second=0, microsecond=0)
    async with kv.watch(queue_base(task.name) + READY, prefix=True, deletes=False) as events:
        await store(task, range(DUE), due)
        users = [(await events.next(WAIT_SECONDS_MAX)).item.json()["user"] for _ in range(DUE)]
        seconds = time.time() - due.timestamp()
    if sorted(users) != list(range(DUE)):
        raise RuntimeError("not every schedule was enqueued once")
    return seconds


async def measure(node: NodeProcess, idle_seconds: float) -> bool:
    """Print the figures, and return whether they meet the targets."""
    service, task = declare(node.endpoint)
    async with workers(node.endpoint, service.client):
        without = await idle_messages(node, idle_seconds)
        began = time.monotonic()
        await store(task, range(STORED), datetime.now(UTC) + timedelta(hours=12))
        storing = time.monotonic() - began
        with_schedules = await idle_messages(node, idle_seconds)
        burst = await burst_seconds(service.client, task)
    print(f"| {INSTANCES} instances with {TASKS} tasks, one member | |\n|---|--:|")
    print(f"| messages other than renewals in {idle_seconds:g} idle seconds, without schedules | {without} |")
    print(f"| the same with {STORED:,} schedules | {with_schedules} |")
    print(f"| schedules stored per second, {CONCURRENT_WRITES} concurrently | {STORED / storing:,.0f} |")
    print(f"| {DUE:,} schedules due in one second are all enqueued after | {burst:.2f} s |")
    return with_schedules <= without and burst <= BURST_SECONDS_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--idle-seconds", type=float, default=10, help="how long the idle traffic is measured")
    parser.add_argument("--serve", metavar="ENDPOINT", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve:
        asyncio.run(serve(arguments.serve))
        return 0
    with NodeProcess() as node:
        if asyncio.run(measure(node, arguments.idle_seconds)):
            return 0
    print(f"missed a target: no added idle traffic, and a burst within {BURST_SECONDS_MAX:g} s", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
