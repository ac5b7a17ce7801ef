"""A ``Service`` process of the chaos campaign, async or blocking, with default workers.

    python -m tests.campaigns.chaos.service_worker ENDPOINTS EVENTS_FILE ROLE STYLE SEED [PLANTED_BUG]

It runs two tasks, a cron job, a subscription and a leader on one session, and produces the calls and the messages.
``ship`` writes to the journal in its acknowledgement. ``notify`` and the subscription leave that to the service.

SIGTERM ends the process. After SIGUSR1 it only consumes, and then stays alive after SIGTERM, so that a leaked session
is still renewed and shows.
"""

from __future__ import annotations

import asyncio
import faulthandler
import itertools
import logging
import os
import secrets
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import recipes
from recipes import sync
from tests.campaigns.chaos import limits, schedules
from tests.campaigns.chaos.names import ASYNC, MAX_TRIES, NEWS, NOTIFY, SERVICE, SERVICE_CRON, SERVICE_LEADER, SHIP
from tests.campaigns.chaos.task_calls import TaskCalls
from tests.campaigns.chaos.worker import HOLD_SECONDS, PAYLOAD, TTL, Worker, prepare_process
from tests.campaigns.soak import stacks

HANDLER_SECONDS = 0.1
"""Long enough for faults to hit running handlers."""

PRODUCE_SECONDS = 0.8
FAILURE_RATE = 0.1


class HandlerError(Exception):
    """A failure on purpose, which has to be retried."""


class ServiceWorker(Worker):
    """What both styles share. A subclass has the handlers."""

    svc: Any

    def declare(self, kind: Any, ship: Any, notify: Any, read: Any, tick: Any, lead: Any) -> None:
        self.svc = kind(SERVICE, endpoints=self.endpoints, ttl=TTL)
        retries = {"max_tries": MAX_TRIES[SHIP], "retry_delay": 0}
        self.ship_task = self.svc.task(name=f"{SERVICE}.{SHIP}", **retries)(ship)
        self.notify_task = self.svc.task(name=f"{SERVICE}.{NOTIFY}", **retries)(notify)
        self.task_calls = TaskCalls(self)
        self.svc.subscribe(NEWS, **retries)(read)
        self.svc.cron(1, name=f"{SERVICE}.tick")(tick)
        self.svc.leader("boss")(lead)
        self.edit_schedule = schedules.declare(self.svc, self.note, self.rng)

    def ready(self) -> None:
        signal.signal(signal.SIGUSR1, self._stop_producing)
        self.note("ready", os.getpid())

    def _stop_producing(self, *_: object) -> None:
        self.stopping = True

    def sends(self) -> Iterator[Any]:
        """Yield a context and a function for each item to produce, until SIGUSR1."""
        senders = [
            (self.putting, self.ship_task.enqueue),
            (self.putting_many, lambda values: self.ship_task.enqueue_many((value,) for value in values)),
            (lambda: self._sending(NOTIFY), self.notify_task.enqueue),
            (lambda: self._sending(NEWS), lambda value: self.svc.publish(NEWS, value)),
            # This sender appears twice, once for each schedule.
            *[(nullcontext, lambda _: self.edit_schedule())] * 2,
            *self.task_calls.senders(),
        ]
        yield from itertools.takewhile(lambda _: not self.stopping, itertools.cycle(senders))
        self.note("consuming", os.getpid())

    @contextmanager
    def _sending(self, kind: str) -> Iterator[str]:
        item = f"{kind}-{secrets.token_hex(6)}"
        yield PAYLOAD + item
        self.note("sent", item)

    def handled(self, value: str) -> None:
        """End a handler that is acknowledged by returning."""
        if self.rng.random() < FAILURE_RATE:
            raise HandlerError(value)
        self.note("handled", value.removeprefix(PAYLOAD))

    def shipped(self, value: str, job: Any) -> list[recipes.Put]:
        return self.record(SHIP, value.removeprefix(PAYLOAD), job)


class AsyncService(ServiceWorker):
    """The handlers as coroutines."""

    def run(self) -> None:
        async def ship(job: recipes.Job, value: str) -> None:
            with self.reporting():
                await asyncio.sleep(HANDLER_SECONDS)
                await job.ack(then=self.shipped(value, job))

        async def handle(value: str) -> None:
            await asyncio.sleep(HANDLER_SECONDS)
            self.handled(value)

        async def read(value: str) -> None:
            await handle(value)

        async def tick(fire: recipes.Fire) -> None:
            self.note("cron_runs", f"{fire.job} {fire.time.isoformat()}")
            with self.reporting():
                await self.section(self.svc.client, SERVICE_CRON, fire)

        async def lead(leadership: recipes.Leadership) -> None:
            term = secrets.token_hex(6)
            while True:
                with self.reporting(tolerate=True):
                    await self.svc.client.txn([leadership.guard()], self.record(SERVICE_LEADER, term, leadership))
                await asyncio.sleep(HOLD_SECONDS[SERVICE_LEADER])

        self.declare(recipes.Service, ship, handle, read, tick, lead)
        asyncio.run(self._run())

    async def _run(self) -> None:
        stacks.write_on_signal(asyncio.get_running_loop())
        self.ready()
        producing = asyncio.create_task(self._produce())
        await self.svc.serve()
        producing.cancel()
        if self.stopping:
            self.note("idle", os.getpid())
            await asyncio.Event().wait()

    async def _produce(self) -> None:
        for context, send in self.sends():
            await asyncio.sleep(self.rng.uniform(0, PRODUCE_SECONDS))
            with self.reporting(tolerate=True), context() as value:
                await send(value)
            with self.reporting(tolerate=True):
                await limits.compete(self)


class BlockingService(ServiceWorker):
    """The handlers as plain functions."""

    def run(self) -> None:
        def ship(job: sync.Job, value: str) -> None:
            with self.reporting():
                time.sleep(HANDLER_SECONDS)
                job.ack(then=self.shipped(value, job))

        def handle(value: str) -> None:
            time.sleep(HANDLER_SECONDS)
            self.handled(value)

        def read(value: str) -> None:
            handle(value)

        def tick(fire: recipes.Fire) -> None:
            self.note("cron_runs", f"{fire.job} {fire.time.isoformat()}")
            with self.reporting():
                self.blocking_section(self.svc.client, SERVICE_CRON, fire)

        def lead(leadership: sync.Leadership) -> None:
            term = secrets.token_hex(6)
            while not leadership.revoked.is_set():
                with self.reporting(tolerate=True):
                    self.svc.client.txn([leadership.guard()], self.record(SERVICE_LEADER, term, leadership))
                leadership.revoked.wait(HOLD_SECONDS[SERVICE_LEADER])

        faulthandler.register(signal.SIGUSR2, all_threads=True)
        self.declare(sync.Service, ship, handle, read, tick, lead)
        self.ready()
        producer = threading.Thread(target=self._produce, daemon=True)
        producer.start()
        self.svc.serve()
        if self.stopping:
            self.note("idle", os.getpid())
            threading.Event().wait()
        self._stop_producing()
        # Wait for the producer thread, because the client that it uses is closed when the interpreter exits.
        producer.join()

    def _produce(self) -> None:
        for context, send in self.sends():
            time.sleep(self.rng.uniform(0, PRODUCE_SECONDS))
            with self.reporting(tolerate=True), context() as value:
                send(value)
            with self.reporting(tolerate=True):
                limits.compete_blocking(self)


def main(endpoints: str, events: str, role: str, style: str, seed: str, planted: str = "") -> None:
    """Run until SIGTERM."""
    prepare_process(role, planted)
    (AsyncService if style == ASYNC else BlockingService)(endpoints, events, role, style, seed).run()
    logging.info("the service has stopped")


if __name__ == "__main__":
    main(*sys.argv[1:])
