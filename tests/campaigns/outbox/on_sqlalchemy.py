"""A writer, a candidate for the relay or a consumer, with SQLAlchemy's blocking or async classes."""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sqlalchemy import create_engine, select
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.event import listen
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import recipes
from recipes import sync
from recipes.integrations.sqlalchemy import AsyncInbox, AsyncOutbox, Inbox, Outbox
from tests.campaigns.outbox.application import (
    CONCURRENT_TRANSACTIONS,
    HANDLER_OPTIONS,
    HOLD_SECONDS,
    THINK_SECONDS_MAX,
    Application,
    Step,
)
from tests.campaigns.outbox.schema import (
    HANDLER_TIMEOUT_SECONDS,
    OUTBOX_TABLE,
    TOPIC,
    Event,
    Note,
    Settings,
    accounts,
    effects,
    events,
    metadata,
)
from tests.campaigns.outbox.traps import Point
from tests.campaigns.soak import stacks

HANDLER_FAILURE_RATE = 0.03
NACK_RATE = 0.04
OVERRUN_SECONDS = HANDLER_TIMEOUT_SECONDS + 0.5

SKIPPED = "redeliveries that the inbox skipped"
REFUSAL_PROBLEM = "outbox_has_other_store"
READ_ONLY_CODE = "25006"


class HandlerError(Exception):
    """A deliberate failure after the claim, which has to be retried."""


class SQLAlchemyApplication(Application):
    """What both styles share."""

    timeout_point: Point

    def __init__(self, settings: Settings, service: type[Any]) -> None:
        super().__init__(settings, service)
        self.svc.subscribe(TOPIC, max_tries=None, **HANDLER_OPTIONS)(self.handle_message)
        self._overrunning_id = ""
        observer = logging.Handler(logging.ERROR)
        observer.emit = self._note_timeout
        logging.getLogger("recipes").addHandler(observer)

    def on_database_error(self, context: ExceptionContext) -> None:
        """Leave a demoted primary, as an application has to. A process that only relays must do so without help."""
        if getattr(context.original_exception, "sqlstate", None) != READ_ONLY_CODE:
            return
        if self.settings.role != "relay":
            context.is_disconnect = True
        elif context.connection.info.get("was_rejected"):
            self.note(f"violation demoted primary: relay {os.getpid()} has used a read-only connection again")
        else:
            context.connection.info["was_rejected"] = True
            self.note(Note.READ_ONLY)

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

    def end_transaction(self, session: Session) -> bool:
        """Commit a writer's transaction, or roll it back. Return whether it was committed."""
        if not self.should_commit():
            session.rollback()
            return False
        session.commit()
        self.traps.reach(Point.WRITER_AFTER_COMMIT)
        return True

    def should_overrun(self, item_id: str) -> bool:
        """Decide whether a handler waits beyond its timeout, while its claim is uncommitted."""
        if not self.traps.spring(self.timeout_point):
            return False
        self._overrunning_id = item_id
        return True

    def _note_timeout(self, record: logging.LogRecord) -> None:
        """Report the timeout when the library has failed that attempt, since a lost lease may stop it first."""
        item_id = getattr(record, "job_id", None) or getattr(record, "message_id", None)
        if item_id == self._overrunning_id and record.exc_info and record.exc_info[0] is TimeoutError:
            self.note(self.timeout_point)

    def apply(self, session: Session, event: Event) -> None:
        """Commit the effect of an event whose claim has succeeded."""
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
            # SQLAlchemy does not wrap the errors that asyncpg raises while it connects.
            is_raw_driver_error = type(error).__module__.startswith("asyncpg")
            if not is_raw_driver_error and not isinstance(error, DBAPIError | OSError):
                raise
            logging.info("a transaction failed: %s", str(error).partition("\n")[0])


class BlockingApplication(SQLAlchemyApplication):
    """``Outbox`` and ``Inbox``, with threads."""

    timeout_point = Point.BLOCKING_TIMEOUT

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings, sync.Service)
        self.engine = create_engine(settings.url)
        listen(self.engine, "handle_error", self.on_database_error)
        self.outbox = Outbox(self.svc, self.engine, metadata=metadata, table=OUTBOX_TABLE, pool="relay")
        self.inbox = Inbox(self.svc, self.engine, metadata=metadata)

    def handle_message(self, event: Event, delivery: sync.Delivery) -> None:
        self.handle(event, delivery, delivery.message.id, Note.MESSAGE_NACK)

    def handle_job(self, job: sync.Job, event: Event) -> None:
        self.handle(event, job, job.id, Note.JOB_NACK)

    def handle(self, event: Event, item: sync.Delivery | sync.Job, item_id: str, nack_note: Note) -> None:
        with Session(self.engine) as session:
            if not self.inbox.claim(session, item):
                self.note(SKIPPED)
            elif self.rng.random() < NACK_RATE:
                self.note(nack_note)
                item.nack("too early")
                # Commit despite the nack, as the end of a `with session.begin()` block would.
                session.commit()
            else:
                if self.should_overrun(item_id):
                    # Exceed the handler's timeout. This thread keeps running, so the next attempt has to wait for its
                    # inbox claim.
                    time.sleep(OVERRUN_SECONDS)
                self.apply(session, event)

    def transact(self, session: Session) -> None:
        account = self.rng.choice(self.accounts)
        for step in self.plan():
            savepoint = session.begin_nested() if step.savepoint else None
            self.send(self.outbox, step, self.record(session, step, account), session)
            if step.savepoint == "rollback":
                savepoint.rollback()
                self.note(Note.SAVEPOINT_ROLLBACK)
            elif step.savepoint == "release":
                savepoint.commit()
        time.sleep(self.rng.choice(HOLD_SECONDS))
        self.end_transaction(session)

    def transact_once(self) -> None:
        with self.tolerating_outages(), Session(self.engine) as session:
            self.transact(session)

    def run(self) -> None:
        self.report_ready()
        if self.settings.role == "writer":
            self.write_on_threads()
        elif self.settings.role == "competitor":
            self.compete()
        else:
            self.svc.serve(pools=[self.settings.role])

    def compete(self) -> None:
        """Run a candidate for the relay, and report when it says that the table belongs to another store."""
        self.svc.start()
        while not any(problem.kind == REFUSAL_PROBLEM for problem in self.svc.health().problems):
            time.sleep(0.2)
        self.note(Note.REFUSAL)
        threading.Event().wait()


class AsyncApplication(SQLAlchemyApplication):
    """``AsyncOutbox`` and ``AsyncInbox``, with tasks."""

    timeout_point = Point.ASYNC_TIMEOUT

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings, recipes.Service)
        self.engine = create_async_engine(settings.url)
        listen(self.engine.sync_engine, "handle_error", self.on_database_error)
        self.outbox = AsyncOutbox(self.svc, self.engine, metadata=metadata, table=OUTBOX_TABLE, pool="relay")
        self.inbox = AsyncInbox(self.svc, self.engine, metadata=metadata)

    async def handle_message(self, event: Event, delivery: recipes.Delivery) -> None:
        await self.handle(event, delivery, delivery.message.id, Note.MESSAGE_NACK)

    async def handle_job(self, job: recipes.Job, event: Event) -> None:
        await self.handle(event, job, job.id, Note.JOB_NACK)

    async def handle(self, event: Event, item: recipes.Delivery | recipes.Job, item_id: str, nack_note: Note) -> None:
        async with AsyncSession(self.engine) as session:
            if not await self.inbox.claim(session, item):
                self.note(SKIPPED)
            elif self.rng.random() < NACK_RATE:
                self.note(nack_note)
                await item.nack("too early")
                await session.commit()
            else:
                if self.should_overrun(item_id):
                    await asyncio.sleep(OVERRUN_SECONDS)
                await session.run_sync(self.apply, event)

    async def transact(self, session: AsyncSession) -> None:
        account = self.rng.choice(self.accounts)
        for step in self.plan():
            savepoint = await session.begin_nested() if step.savepoint else None
            await self.send(self.outbox, step, await session.run_sync(self.record, step, account), session)
            if step.savepoint == "rollback":
                await savepoint.rollback()
                self.note(Note.SAVEPOINT_ROLLBACK)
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


if __name__ == "__main__":
    arguments = Settings(*sys.argv[1:])
    (AsyncApplication if arguments.style == "async" else BlockingApplication)(arguments).run()
