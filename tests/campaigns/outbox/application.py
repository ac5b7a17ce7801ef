"""A process of the campaign: a writer, a candidate for the relay or a consumer, with the blocking or the async classes.

Its arguments are the fields of ``Settings``. A writer runs until SIGUSR1, and the others until SIGTERM.
A writer tolerates only the errors of its database. Any other error fails the campaign.
"""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import os
import secrets
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, Literal, NamedTuple

from sqlalchemy import create_engine, select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import recipes
from recipes import sync
from recipes.integrations.sqlalchemy import AsyncInbox, AsyncOutbox, Inbox, Outbox
from tests.campaigns.outbox.planted import BUGS, is_relay_txn
from tests.campaigns.outbox.schema import (
    ACCOUNTS,
    TASK,
    TOPIC,
    TTL,
    Event,
    Settings,
    accounts,
    effects,
    events,
    metadata,
)
from tests.campaigns.outbox.traps import Point, Traps
from tests.campaigns.soak import stacks

CONCURRENT_TRANSACTIONS = 3
THINK_SECONDS_MAX = 0.6

HOLD_SECONDS = (0, 0, 0.05, 0.3)
"""How long a transaction stays open after its inserts, so that later rows are committed first."""

ROLLBACK_RATE = 0.2
HANDLER_FAILURE_RATE = 0.03

HANDLER_OPTIONS = {"retry_delay": 0.02, "concurrency": 3}


class HandlerError(Exception):
    """A deliberate failure after the claim, which has to be retried."""


class Step(NamedTuple):
    """One event of a transaction, and how the savepoint around it ends, if it has one."""

    kind: Literal["keyed", "unkeyed", "job", "delayed job"]
    savepoint: Literal["", "release", "rollback"]


class Application:
    """What both styles share. A subclass has the transactions and the handlers."""

    def __init__(self, settings: Settings, service: type[Any]) -> None:
        self.settings = settings
        self.rng = Random(settings.seed)
        self.traps = Traps(Path(settings.directory))
        self.is_writing = settings.role == "writer"
        self.svc = service("bank", endpoints=settings.endpoints, ttl=TTL)
        self.audit = self.svc.task(name=TASK, max_tries=1000, pool="consumer", **HANDLER_OPTIONS)(self.handle_job)
        self.svc.subscribe(TOPIC, max_tries=None, pool="consumer", **HANDLER_OPTIONS)(self.handle_message)
        signal.signal(signal.SIGUSR1, self._stop_writing)

    def _stop_writing(self, *_: object) -> None:
        self.is_writing = False

    def note(self, what: str) -> None:
        """Report an occurrence to the campaign."""
        with open(Path(self.settings.directory, "notes"), "a") as notes:
            notes.write(f"{what}\n")

    def plan(self) -> list[Step]:
        """Return the steps of a transaction. The first has no savepoint, since sqlite3 would send no BEGIN."""
        kinds = self.rng.choices(("keyed", "unkeyed", "job", "delayed job"), (6, 1, 2, 1), k=self.rng.randint(1, 4))
        savepoints = ["", *self.rng.choices(("", "release", "rollback"), k=len(kinds) - 1)]
        return list(map(Step, kinds, savepoints))

    def record(self, session: Session, step: Step, account: int) -> Event:
        """Make the application's own changes for an event. The account's row lock orders its events."""
        event = Event(id=secrets.token_hex(16))
        session.execute(events.insert().values(id=event.id))
        if step.kind == "keyed":
            row = accounts.c.id == account
            session.execute(accounts.update().where(row).values(version=accounts.c.version + 1))
            event.account = account
            event.version = session.scalar(select(accounts.c.version).where(row))
        return event

    def send(self, outbox: Any, session: Session | AsyncSession, step: Step, event: Event) -> Any:
        """Pass an event to the outbox, and return what that returns."""
        if step.kind == "job":
            return outbox.enqueue(session, self.audit, event)
        if step.kind == "delayed job":
            return outbox.enqueue(session, self.audit.options(delay=0.5), event)
        return outbox.publish(session, TOPIC, event, key=event.account)

    def end_transaction(self, session: Session) -> None:
        """Commit a writer's transaction, or roll it back."""
        if self.rng.random() < ROLLBACK_RATE:
            session.rollback()
            self.note("rollbacks")
            return
        self.traps.reach(Point.WRITER_BEFORE_COMMIT)
        session.commit()
        self.traps.reach(Point.WRITER_AFTER_COMMIT)

    def apply(self, session: Session, event: Event, is_claimed: bool) -> None:
        """Commit the effect of an event, unless the inbox has seen it."""
        if not is_claimed:
            self.note("redeliveries that the inbox skipped")
            return
        session.execute(effects.insert().values(event.model_dump()))
        if self.rng.random() < HANDLER_FAILURE_RATE:
            raise HandlerError(event.id)
        self.traps.reach(Point.CONSUMER_BEFORE_COMMIT)
        session.commit()
        self.traps.reach(Point.CONSUMER_AFTER_COMMIT)

    @contextmanager
    def tolerating_outages(self) -> Iterator[None]:
        """Log the errors of a database that was killed. Whether the transaction was committed is then unknown."""
        try:
            yield
        except Exception as error:
            is_raw_driver_error = type(error).__module__.startswith("asyncpg")  # raised while it connects
            if not is_raw_driver_error and not isinstance(error, DBAPIError | OSError):
                raise
            logging.info("a transaction failed: %s", str(error).partition("\n")[0])


class BlockingApplication(Application):
    """``Outbox`` and ``Inbox``, with threads."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings, sync.Service)
        self.engine = create_engine(settings.url)
        self.outbox = Outbox(self.svc, self.engine, metadata=metadata, pool="relay")
        self.inbox = Inbox(self.svc, self.engine, metadata=metadata)

    def handle_message(self, event: Event, delivery: sync.Delivery) -> None:
        with Session(self.engine) as session:
            self.apply(session, event, self.inbox.claim(session, delivery))

    def handle_job(self, job: sync.Job, event: Event) -> None:
        with Session(self.engine) as session:
            self.apply(session, event, self.inbox.claim(session, job))

    def transact(self, session: Session) -> None:
        account = self.rng.choice(ACCOUNTS)
        for step in self.plan():
            savepoint = session.begin_nested() if step.savepoint else None
            self.send(self.outbox, session, step, self.record(session, step, account))
            if step.savepoint == "rollback":
                savepoint.rollback()
                self.note("rollbacks to a savepoint")
            elif step.savepoint == "release":
                savepoint.commit()
        time.sleep(self.rng.choice(HOLD_SECONDS))
        self.end_transaction(session)

    def write(self) -> None:
        while self.is_writing:
            time.sleep(self.rng.uniform(0, THINK_SECONDS_MAX))
            with self.tolerating_outages(), Session(self.engine) as session:
                self.transact(session)

    def run(self) -> None:
        faulthandler.register(signal.SIGUSR2, all_threads=True)
        self.note(f"ready {os.getpid()}")
        if self.settings.role != "writer":
            self.svc.serve(pools=[self.settings.role])
            return
        # This writer never starts its service, like a web server that only publishes.
        with ThreadPoolExecutor(CONCURRENT_TRANSACTIONS) as threads:
            for running in [threads.submit(self.write) for _ in range(CONCURRENT_TRANSACTIONS)]:
                running.result()


class AsyncApplication(Application):
    """``AsyncOutbox`` and ``AsyncInbox``, with tasks."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings, recipes.Service)
        self.engine = create_async_engine(settings.url)
        self.outbox = AsyncOutbox(self.svc, self.engine, metadata=metadata, pool="relay")
        self.inbox = AsyncInbox(self.svc, self.engine, metadata=metadata)

    async def handle_message(self, event: Event, delivery: recipes.Delivery) -> None:
        async with AsyncSession(self.engine) as session:
            await session.run_sync(self.apply, event, await self.inbox.claim(session, delivery))

    async def handle_job(self, job: recipes.Job, event: Event) -> None:
        async with AsyncSession(self.engine) as session:
            await session.run_sync(self.apply, event, await self.inbox.claim(session, job))

    async def transact(self, session: AsyncSession) -> None:
        account = self.rng.choice(ACCOUNTS)
        for step in self.plan():
            savepoint = await session.begin_nested() if step.savepoint else None
            await self.send(self.outbox, session, step, await session.run_sync(self.record, step, account))
            if step.savepoint == "rollback":
                await savepoint.rollback()
                self.note("rollbacks to a savepoint")
            elif step.savepoint == "release":
                await savepoint.commit()
        await asyncio.sleep(self.rng.choice(HOLD_SECONDS))
        await session.run_sync(self.end_transaction)

    async def write(self) -> None:
        while self.is_writing:
            await asyncio.sleep(self.rng.uniform(0, THINK_SECONDS_MAX))
            with self.tolerating_outages():
                async with AsyncSession(self.engine) as session:
                    await self.transact(session)

    def run(self) -> None:
        asyncio.run(self._run())

    async def _run(self) -> None:
        stacks.write_on_signal(asyncio.get_running_loop())
        self.note(f"ready {os.getpid()}")
        if self.settings.role == "writer":
            await asyncio.gather(*(self.write() for _ in range(CONCURRENT_TRANSACTIONS)))
        else:
            await self.svc.serve(pools=[self.settings.role])
        await self.engine.dispose()


def trap_relay_txns(traps: Traps) -> None:
    """Add the relay's traps around the request that stores a batch."""
    send = recipes.Client.txn

    async def txn(client: recipes.Client, when: Any = (), then: Any = (), *args: Any, **options: Any) -> Any:
        if not is_relay_txn(then):
            return await send(client, when, then, *args, **options)
        traps.reach(Point.RELAY_BEFORE_TXN)
        result = await send(client, when, then, *args, **options)
        if result:
            traps.reach(Point.RELAY_AFTER_TXN)
        return result

    recipes.Client.txn = txn


def main(settings: Settings) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if settings.planted:
        BUGS[settings.planted].patch.start()
    application = (AsyncApplication if settings.style == "async" else BlockingApplication)(settings)
    trap_relay_txns(application.traps)
    application.run()


if __name__ == "__main__":
    main(Settings(*sys.argv[1:]))
