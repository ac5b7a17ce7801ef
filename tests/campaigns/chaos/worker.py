"""A worker process of the chaos campaign, async or blocking.

    python -m tests.campaigns.chaos.worker ENDPOINTS EVENTS_FILE ROLE STYLE SEED [PLANTED_BUG]

The role ``all`` takes locks, leads, runs the cron job, and produces, hands off and consumes orders. The role ``files``
consumes the queue with the poison items. Guarded writes go to ``journal/``, other evidence to the events file.

After SIGUSR1 a worker only consumes. After SIGTERM it is idle but keeps its client open, so that a leaked session is
still renewed and shows.
"""

from __future__ import annotations

import asyncio
import faulthandler
import json
import logging
import os
import random
import secrets
import signal
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import recipes
from recipes import Lease, Put, sync
from recipes.errors import (
    AcquireTimeoutError,
    DeadlineExceededError,
    OutcomeUnknownError,
    SessionLostError,
    UnavailableError,
)
from tests.campaigns.chaos.names import (
    ASYNC,
    EVENTS,
    FILES,
    HANDOFF,
    MAX_TRIES,
    ORDERS,
    POISON,
    REVIVED,
    SERVICE,
    SERVICE_CRON,
    SERVICE_LEADER,
)
from tests.campaigns.soak import stacks

TTL = 3
ACQUIRE_SECONDS = 5
CRASH_EXIT_CODE = 99
BURST_ITEMS = 150
BATCH_ITEMS = 3
BATCHED = "order-batched-"
PAYLOAD = "payload:"
"""Begins the value of each item, so that the proxy can aim at puts."""

NO_EFFECT = (UnavailableError, DeadlineExceededError)
EXPECTED = (*NO_EFFECT, OutcomeUnknownError, SessionLostError, AcquireTimeoutError)

HOLD_SECONDS = {
    "lock": 0.1,
    "shared": 0.05,
    "nested": 0.05,
    "leader": 0.7,
    "cron": 0.2,
    SERVICE_LEADER: 0.7,
    SERVICE_CRON: 0.2,
}
"""Between the two writes of a critical section."""

THINK_SECONDS = {
    "burst": 8.0,
    "lock": 1.2,
    "nested": 3.0,
    "lead": 1.0,
    "produce_many": 2.0,
    "produce": 1.2,
    "hand_off": 1.2,
}
"""The mean wait between two iterations of each loop; it keeps the campaign well under one core."""

SHARED_EVERY_SECONDS = 5

POISON_SECONDS, FILE_SECONDS = 0.2, 0.5
"""A poison item kills its worker while the healthy ones beside it are still being handled."""


def queue_of(kind: Any, kv: Any, name: str) -> Any:
    """Return one of the campaign's queues, as ``recipes.Queue`` or ``recipes.sync.Queue``."""
    return kind(kv, name, max_tries=MAX_TRIES[name], retry_delay=0)


class Worker:
    """What both styles share."""

    def __init__(self, endpoints: str, events: str, role: str, style: str, seed: str) -> None:
        self.endpoints = endpoints
        self.role = role
        self.style = style
        self.rng = random.Random(seed)
        self.stopping = False
        self._events = os.open(events, os.O_WRONLY | os.O_APPEND)
        self._files: set[Any] = set()

    def note(self, kind: str, value: object) -> None:
        """Append an event with one system call, which neither a kill nor another worker can tear."""
        os.write(self._events, json.dumps([kind, value]).encode() + b"\n")

    def record(self, activity: str, subject: str, held: Any) -> list[Put]:
        """Return a write to the journal."""
        return [Put(f"journal/{activity}/{self.style}/{subject}/{held.fencing_token}/{secrets.token_hex(4)}", "")]

    def think_seconds(self, loop: Callable[[], object]) -> float:
        return self.rng.uniform(0, 2 * THINK_SECONDS[loop.__name__])

    @contextmanager
    def reporting(self, *, tolerate: bool = False) -> Iterator[None]:
        """Report unexpected exceptions, which ``run`` would only log; with ``tolerate``, go on after expected ones."""
        try:
            yield
        except EXPECTED as error:
            if not tolerate:
                raise
            logging.info("going on after %r", error)
        except Exception:
            self.note("errors", traceback.format_exc())
            raise

    @contextmanager
    def putting(self, prefix: str = "order-") -> Iterator[str]:
        """Yield the value of a new order, and note what ``put`` promised about it."""
        item = prefix + secrets.token_hex(6)
        try:
            yield PAYLOAD + item
        except NO_EFFECT:
            self.note("rejected", item)
            raise
        self.note("put", item)

    @contextmanager
    def putting_many(self) -> Iterator[list[str]]:
        """Like :meth:`putting`, for the orders of one batch."""
        with ExitStack() as stack:
            yield [stack.enter_context(self.putting(BATCHED)) for _ in range(BATCH_ITEMS)]

    @contextmanager
    def converting(self, job: Any) -> Iterator[float]:
        """Yield how long a file takes; afterwards a poison item kills the process."""
        is_poison = item_of(job).startswith(POISON)
        self._files.add(job)
        try:
            yield POISON_SECONDS if is_poison else FILE_SECONDS
        finally:
            self._files.discard(job)
        if is_poison:
            neighbours = [other for other in self._files.copy() if not other.lost.is_set()]
            self.note("crashes", {item_of(other): other.tries for other in neighbours})
            os._exit(CRASH_EXIT_CODE)

    async def section(self, kv: recipes.Client, activity: str, held: Any) -> None:
        """Write twice under a guard. Another holder's write between the two is a violation."""
        subject = secrets.token_hex(6)
        await kv.txn(when=[held.guard()], then=self.record(activity, subject, held))
        await asyncio.sleep(HOLD_SECONDS[activity])
        await kv.txn(when=[held.guard()], then=self.record(activity, subject, held))

    def blocking_section(self, kv: sync.Client, activity: str, held: Any) -> None:
        """Like :meth:`section`."""
        subject = secrets.token_hex(6)
        kv.txn(when=[held.guard()], then=self.record(activity, subject, held))
        time.sleep(HOLD_SECONDS[activity])
        kv.txn(when=[held.guard()], then=self.record(activity, subject, held))


def item_of(job: Any) -> str:
    """Return the name of a job's or dead letter's item."""
    return str(job.text).removeprefix(PAYLOAD)


class AsyncWorker(Worker):
    """The loops as tasks."""

    def run(self) -> None:
        asyncio.run(self._run())

    async def _run(self) -> None:
        stacks.write_on_signal(asyncio.get_running_loop())
        self.kv = recipes.Client(self.endpoints)
        self.queue = queue_of(recipes.Queue, self.kv, FILES if self.role == FILES else ORDERS)
        cron = recipes.Cron(self.kv, "tick", 1, ttl=TTL)

        def stop_producing() -> None:
            self.stopping = True
            cron.stop()

        async def produce() -> None:
            if self.role != FILES:
                async with cron:
                    producers = self.produce, self.produce_many, self.burst, self.hand_off
                    loops = map(self._repeat, (self.lock, self.nested, self.lead, *producers))
                    await asyncio.gather(cron.run(self.tick), *loops)
            self.note("consuming", os.getpid())

        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, stop_producing)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self.queue.stop)
        self.note("ready", os.getpid())
        handler = self.convert if self.role == FILES else self.book
        prefetch = 0 if self.role == FILES else None
        await asyncio.gather(self.queue.run(handler, concurrency=4, prefetch=prefetch, ttl=TTL), produce())
        self.note("idle", os.getpid())
        await asyncio.Event().wait()

    async def _repeat(self, loop: Callable[[], Awaitable[None]]) -> None:
        while not self.stopping:
            with self.reporting(tolerate=True):
                await loop()
            await asyncio.sleep(self.think_seconds(loop))

    async def lock(self) -> None:
        async with recipes.Lock(self.kv, "locks/plain", ttl=TTL, timeout=ACQUIRE_SECONDS) as held:
            await self.section(self.kv, "lock", held)

    async def nested(self) -> None:
        async with recipes.Lock(self.kv, f"locks/{os.getpid()}", ttl=TTL) as outer:
            inner = recipes.Lock(self.kv, "locks/nested", session=outer.session)
            held = await inner.acquire(timeout=ACQUIRE_SECONDS)
            await self.section(self.kv, "nested", held)
        await inner.release()
        async with recipes.Lock(self.kv, f"locks/{os.getpid()}", ttl=TTL) as later:
            await self.kv.txn(when=[Lease(held.key) == later.session.lease_id], then=self.record(REVIVED, "-", held))

    async def lead(self) -> None:
        async with recipes.Election(self.kv, "elections/boss", ttl=TTL).lead(timeout=ACQUIRE_SECONDS) as leadership:
            await self.section(self.kv, "leader", leadership)

    async def produce(self) -> None:
        with self.putting() as value:
            await self.queue.put(value)

    async def produce_many(self) -> None:
        """Put a batch directly after an item, so at a remembered revision."""
        await self.produce()
        with self.putting_many() as values:
            await self.queue.put_many(values)

    async def burst(self) -> None:
        """Create a backlog, without which default workers never prefetch."""
        results = await asyncio.gather(*(self.produce() for _ in range(BURST_ITEMS)), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, EXPECTED):
                raise result

    async def hand_off(self) -> None:
        item = f"{HANDOFF}-{secrets.token_hex(6)}"
        order = await self.queue.prepare_put(PAYLOAD + item, headers={"item": item})
        event = await recipes.Topic(self.kv, EVENTS).prepare_publish(item, headers={"item": item})
        async with recipes.Lock(self.kv, "locks/handoff", ttl=TTL, timeout=ACQUIRE_SECONDS) as held:
            when, then = [held.guard(), order.guard()], [*self.record(HANDOFF, item, held), order, event]
            while True:
                with suppress(OutcomeUnknownError):
                    if await self.kv.txn(when, then):
                        self.note("put", item)
                    return

    async def book(self, job: recipes.Job) -> None:
        with self.reporting():
            if self.rng.random() < 0.1:
                await job.nack("try again")
            else:
                await job.ack(then=self.record(ORDERS, item_of(job), job))

    async def convert(self, job: recipes.Job) -> None:
        with self.reporting():
            with self.converting(job) as seconds:
                await asyncio.sleep(seconds)
            await job.ack(then=self.record(FILES, item_of(job), job))

    async def tick(self, fire: recipes.Fire) -> None:
        self.note("cron_runs", fire.time.isoformat())
        with self.reporting():
            await self.section(self.kv, "cron", fire)


class BlockingWorker(Worker):
    """The same loops as threads. Some orders also start an event loop whose tasks share a lock."""

    def run(self) -> None:
        faulthandler.register(signal.SIGUSR2, all_threads=True)
        self.kv = sync.Client(self.endpoints)
        self.queue = queue_of(sync.Queue, self.kv, FILES if self.role == FILES else ORDERS)
        self._shared_at = 0.0
        cron = sync.Cron(self.kv, "tick", 1, ttl=TTL)
        # The pool has one thread for each call that is passed to `gather` below.
        threads = ThreadPoolExecutor(9)

        def gather(*calls: Callable[[], object]) -> None:
            for done in wait([threads.submit(call) for call in calls], return_when=FIRST_EXCEPTION).done:
                done.result()

        def stop_producing(*_: object) -> None:
            self.stopping = True
            cron.stop()

        def produce() -> None:
            if self.role != FILES:
                with cron:
                    loops = (
                        partial(self._repeat, loop)
                        for loop in (self.lock, self.nested, self.lead, self.produce, self.produce_many, self.hand_off)
                    )
                    gather(partial(cron.run, self.tick), *loops)
            self.note("consuming", os.getpid())

        signal.signal(signal.SIGUSR1, stop_producing)
        signal.signal(signal.SIGTERM, lambda *_: self.queue.stop())
        self.note("ready", os.getpid())
        handler = self.convert if self.role == FILES else self.book
        gather(partial(self.queue.run, handler, concurrency=4, ttl=TTL), produce)
        self.note("idle", os.getpid())
        threading.Event().wait()

    def _repeat(self, loop: Callable[[], None]) -> None:
        while not self.stopping:
            with self.reporting(tolerate=True):
                loop()
            time.sleep(self.think_seconds(loop))

    def lock(self) -> None:
        with sync.Lock(self.kv, "locks/plain", ttl=TTL, timeout=ACQUIRE_SECONDS) as held:
            self.blocking_section(self.kv, "lock", held)

    def nested(self) -> None:
        with sync.Lock(self.kv, f"locks/{os.getpid()}", ttl=TTL) as outer:
            inner = sync.Lock(self.kv, "locks/nested", session=outer.session)
            held = inner.acquire(timeout=ACQUIRE_SECONDS)
            self.blocking_section(self.kv, "nested", held)
        inner.release()
        with sync.Lock(self.kv, f"locks/{os.getpid()}", ttl=TTL) as later:
            self.kv.txn(when=[Lease(held.key) == later.session.lease_id], then=self.record(REVIVED, "-", held))

    def lead(self) -> None:
        with sync.Election(self.kv, "elections/boss", ttl=TTL).lead(timeout=ACQUIRE_SECONDS) as leadership:
            self.blocking_section(self.kv, "leader", leadership)

    def produce(self) -> None:
        with self.putting() as value:
            self.queue.put(value)

    def produce_many(self) -> None:
        self.produce()
        with self.putting_many() as values:
            self.queue.put_many(values)

    def hand_off(self) -> None:
        item = f"{HANDOFF}-{secrets.token_hex(6)}"
        order, event = self.queue.prepare_put(PAYLOAD + item), sync.Topic(self.kv, EVENTS).prepare_publish(item)
        with sync.Lock(self.kv, "locks/handoff", ttl=TTL, timeout=ACQUIRE_SECONDS) as held:
            when, then = [held.guard(), order.guard()], [*self.record(HANDOFF, item, held), order, event]
            while True:
                with suppress(OutcomeUnknownError):
                    if self.kv.txn(when, then):
                        self.note("put", item)
                    return

    def book(self, job: sync.Job) -> None:
        with self.reporting():
            if time.monotonic() - self._shared_at > SHARED_EVERY_SECONDS:
                self._shared_at = time.monotonic()
                asyncio.run(self._share_a_lock())
            if self.rng.random() < 0.1:
                job.nack("try again")
            else:
                job.ack(then=self.record(ORDERS, item_of(job), job))

    async def _share_a_lock(self) -> None:
        """Have a second task ask for a reentrant lock while the first one holds it."""

        async def enter(tasks: asyncio.TaskGroup | None) -> None:
            with self.reporting(tolerate=True):
                async with lock as held:
                    if tasks is not None:
                        tasks.create_task(enter(None))
                    await self.section(kv, "shared", held)

        async with recipes.Client(self.endpoints) as kv, asyncio.TaskGroup() as group:
            lock = recipes.Lock(kv, "locks/shared", ttl=TTL, timeout=ACQUIRE_SECONDS, reentrant=True)
            await enter(group)

    def convert(self, job: sync.Job) -> None:
        with self.reporting():
            with self.converting(job) as seconds:
                time.sleep(seconds)
            job.ack(then=self.record(FILES, item_of(job), job))

    def tick(self, fire: recipes.Fire) -> None:
        self.note("cron_runs", fire.time.isoformat())
        with self.reporting():
            self.blocking_section(self.kv, "cron", fire)


def prepare_process(role: str, planted: str) -> None:
    """Set up logging, and plant a bug if it is one for this role."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s", level=logging.INFO)
    if planted:
        from tests.campaigns.chaos.planted import BUGS

        if BUGS[planted].in_service == (role == SERVICE):
            BUGS[planted].patch.start()


def main(endpoints: str, events: str, role: str, style: str, seed: str, planted: str = "") -> None:
    """Run until killed."""
    prepare_process(role, planted)
    try:
        (AsyncWorker if style == ASYNC else BlockingWorker)(endpoints, events, role, style, seed).run()
    finally:
        # Exit immediately, because other threads would keep a failed worker alive.
        traceback.print_exc()
        os._exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
