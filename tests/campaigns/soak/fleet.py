"""A worker process of the soak: every kind of loop that a program runs, on one client.

    python -m tests.campaigns.soak.fleet NAME [SABOTAGE]

The environment names the cluster and the user. SIGTERM ends it as a deployment does. SIGUSR1 has it fork a child that
goes on with what it inherits. A loop that ends by itself ends the process with an exit code, which the judge sees.
"""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import secrets
import signal
import sys
import time
from collections.abc import Coroutine
from typing import Any

from recipes import (
    Client,
    ClientError,
    Compare,
    Cron,
    Get,
    IdSequence,
    Job,
    Lock,
    Partition,
    Partitioner,
    Put,
    Queue,
    SessionLostError,
    Topic,
    Work,
    WorkJob,
)
from recipes.errors import is_transient
from tests.campaigns.soak import stacks
from tests.campaigns.soak.record import RESPONSIVE, TICK_SECONDS, Task

NAMESPACE = "soak/"
TTL = 3
PARTITIONS = 6
RETRY_SECONDS = 0.2

PROBE_WRITES = 8
"""More round trips, and slower ones, than it takes to finish a cron run and claim the next."""

KEEP_SECONDS = 5
"""Results are kept for less than a leader lives here: each new one gives leases their whole time again."""

SABOTAGES = ("forget", "repeat", "stop", "freeze", "leak")
"""Deliberate faults of one worker, to see that the judge finds them: it acknowledges orders without doing them, does
jobs twice, ends its timetable's loop, never returns from it, or keeps memory."""


def done(task: Task, who: str, tenure: str = "") -> Put:
    """Return the write that says that a task is done."""
    return Put(f"done/{task.kind}/{task.name}/{secrets.token_hex(6)}", f"{who} {tenure}")


async def write(kv: Client, guard: Compare, *puts: Put) -> bool:
    """Write under a guard, as often as it takes to know the outcome; return whether the guard held."""
    while True:
        try:
            return bool(await kv.txn(when=[guard], then=puts))
        except ClientError as error:
            if not is_transient(error):
                raise
        await asyncio.sleep(RETRY_SECONDS)


class Fleet:
    """The loops of one process.

    Args:
        kv: The client.
        name: The process's name.
        sabotage: One of :data:`SABOTAGES`, or nothing.
    """

    def __init__(self, kv: Client, name: str, sabotage: str) -> None:
        self._kv = kv
        self._name = name
        self._sabotage = sabotage
        self._ids = IdSequence(kv, "ids/orders", block=10)
        self._cron = Cron(kv, "tick", TICK_SECONDS, retry=True, ttl=TTL)
        self._orders = Queue(kv, "orders", retry_delay=RETRY_SECONDS, max_tries=50)
        self._work = Work(kv, "pictures", retry_delay=RETRY_SECONDS, max_tries=50, keep=KEEP_SECONDS)
        self._messages = Topic(kv, "news").consume("readers", shards=PARTITIONS, ttl=TTL)
        self._partitioner = Partitioner(kv, "regions", PARTITIONS, ttl=TTL)
        self._children: set[asyncio.Task[None]] = set()
        self._stopping = asyncio.Event()
        self._kept: list[bytes] = []

    async def run(self) -> None:
        """Run all loops until SIGTERM.

        Raises:
            BaseExceptionGroup: a loop ended before that.
        """
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._stopping.set)
        loop.add_signal_handler(signal.SIGUSR1, self._fork)
        async with asyncio.TaskGroup() as tasks:
            for work in (
                self._orders.run(self._send, concurrency=4, ttl=TTL),
                self._work.run(self._draw, name=self._name, concurrency=2, ttl=TTL),
                self._keep_time(),
                self._probe(),
                self._read(),
                self._own(),
            ):
                tasks.create_task(self._to_the_end(work))
            await self._stopping.wait()
            for each in (self._orders, self._work, self._partitioner):
                each.stop()
            self._cron.close()
            await self._messages.close()
        for child in self._children:
            await child

    async def _to_the_end(self, loop: Coroutine[Any, Any, None]) -> None:
        await loop
        if not self._stopping.is_set():
            raise RuntimeError(f"{loop} ended by itself")

    async def _send(self, job: Job) -> None:
        """Send what was ordered; the mail server refuses the first attempt now and then."""
        if job.tries == 1 and secrets.randbelow(10) == 0:
            raise ConnectionRefusedError("the mail server is away")
        if self._sabotage == "leak":
            self._kept.append(secrets.token_bytes(1 << 20))
        if self._sabotage == "forget":
            return
        await job.ack(then=[done(Task("order", job.text), self._name)])

    async def _draw(self, job: WorkJob) -> None:
        await job.report(0.5, "half of it")
        job.set_result(job.text.upper())
        task = Task("picture", job.text)
        if self._sabotage == "repeat":
            await self._kv.txn(then=[done(task, self._name)])
        await job.ack(then=[done(task, self._name)])

    async def _keep_time(self) -> None:
        async for fire in self._cron:
            if self._sabotage == "stop":
                return
            if self._sabotage == "freeze":
                await self._stopping.wait()
            task = Task("tick", str(int(fire.time.timestamp())))
            await write(self._kv, fire.guard(), done(task, self._name, str(fire.tries)))

    async def _probe(self) -> None:
        """Log each cron time at which this process and the cluster are quick enough to claim it."""
        while not self._stopping.is_set():
            due = (int(time.time()) // TICK_SECONDS + 1) * TICK_SECONDS
            await asyncio.sleep(due - time.time())
            try:
                for _ in range(PROBE_WRITES):
                    await self._kv.put(f"probes/{self._name}", "")
            except ClientError as error:
                if not is_transient(error):
                    raise
                continue
            if time.time() < due + TICK_SECONDS / 2:
                logging.info("%s %d", RESPONSIVE, due)

    async def _read(self) -> None:
        """Handle messages in four tasks, which are told when another member has the message meanwhile."""

        async def read() -> None:
            async for delivery in self._messages:
                try:
                    async with delivery as message:
                        guard = delivery.guard()
                        task = Task("message", message.value.decode())
                        await write(self._kv, guard, done(task, self._name, str(guard.operand)))
                except SessionLostError as error:
                    logging.info("%r comes again: %s", delivery, error)

        async with self._messages:
            await asyncio.gather(*(read() for _ in range(4)))

    async def _own(self) -> None:
        async with self._partitioner:
            await self._partitioner.run(self._reign)

    async def _reign(self, partition: Partition) -> None:
        """Write who owns a partition; nobody else may have written since the first time."""
        key = f"owner/{partition.number}"
        token = partition.fencing_token
        alone = False
        while not partition.revoked.is_set():
            try:
                result = await self._kv.txn(
                    when=[partition.guard()], then=[Get(key), Put(key, f"{token} {self._name}")]
                )
            except ClientError as error:
                if not is_transient(error):
                    raise
            else:
                if not result:
                    return
                before = result.range(0).first
                last = 0 if before is None else int(before.text.partition(" ")[0])
                if last > token or (alone and last != token):
                    text = f"partition {partition.number} had the owners {last} and {token} at a time"
                    await self._kv.put(f"broken/{secrets.token_hex(6)}", text)
                alone = True
            await asyncio.sleep(RETRY_SECONDS)

    # forking

    def _fork(self) -> None:
        child = multiprocessing.get_context("fork").Process(target=self._begin_child)
        child.start()

        async def reap() -> None:
            await asyncio.to_thread(child.join)
            if child.exitcode:
                raise RuntimeError(f"a child of {self._name} ended with {child.exitcode}")

        self._children.add(asyncio.get_running_loop().create_task(reap()))

    def _begin_child(self) -> None:
        asyncio.run(self._be_child())

    async def _be_child(self) -> None:
        """Use what the parent opened: take a number, a lock and a time of the timetable."""
        name = f"child-of-{self._name}"
        number = await self._ids.next()
        async with Lock(self._kv, "children", ttl=TTL) as held:
            await write(self._kv, held.guard(), done(Task("number", str(number)), name))
        fire = await self._cron.next()
        task = Task("tick", str(int(fire.time.timestamp())))
        await write(self._kv, fire.guard(), done(task, name, str(fire.tries)))
        await self._cron.done()


async def main(name: str, sabotage: str = "") -> None:
    """Run until SIGTERM."""
    stacks.write_on_signal(asyncio.get_running_loop())
    async with Client.from_env(namespace=NAMESPACE) as kv:
        await Fleet(kv, name, sabotage).run()


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s", level=logging.INFO)
    asyncio.run(main(*sys.argv[1:]))
