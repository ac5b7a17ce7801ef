"""What all processes of the campaign share: the service, the plan of a transaction, and the relay's traps.

A process's arguments are the fields of ``Settings``. A writer runs until SIGUSR1, and the others until SIGTERM.
A writer tolerates only the errors of its database. Any other error fails the campaign.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any, Literal, NamedTuple

import recipes
from tests.campaigns.outbox.planted import BUGS, is_relay_txn
from tests.campaigns.outbox.schema import ACCOUNTS, HANDLER_TIMEOUT_SECONDS, TASK, TOPIC, TTL, Event, Note, Settings
from tests.campaigns.outbox.traps import Point, Traps

CONCURRENT_TRANSACTIONS = 3
THINK_SECONDS_MAX = 1.4

HOLD_SECONDS = (0, 0, 0.05, 0.3)
"""How long a transaction stays open after its inserts, so that later rows are committed first."""

ROLLBACK_RATE = 0.2

HANDLER_OPTIONS = {"retry_delay": 0.02, "concurrency": 3, "timeout": HANDLER_TIMEOUT_SECONDS, "pool": "consumer"}


class Step(NamedTuple):
    """One event of a transaction, and how the savepoint around it ends, if it has one."""

    kind: Literal["keyed", "unkeyed", "job", "delayed job"]
    savepoint: Literal["", "release", "rollback"]


class Application:
    """One process. A subclass has the transactions and the handlers."""

    accounts = ACCOUNTS

    def __init__(self, settings: Settings, service: type[Any]) -> None:
        logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s")
        if settings.planted:
            BUGS[settings.planted].patch.start()
        self.settings = settings
        self.rng = Random(settings.seed)
        self.traps = Traps(Path(settings.directory))
        if settings.role != "competitor":
            trap_relay_txns(self.traps)
        self.is_writing = settings.role == "writer"
        self.svc = service("bank", endpoints=settings.endpoints, ttl=TTL, pools=["relay"])
        self.audit = self.svc.task(name=TASK, max_tries=1000, **HANDLER_OPTIONS)(self.handle_job)
        signal.signal(signal.SIGUSR1, self._stop_writing)

    def _stop_writing(self, *_: object) -> None:
        self.is_writing = False

    def handle_job(self, event: Event) -> Any:
        raise NotImplementedError

    def transact_once(self) -> None:
        """Run one blocking transaction, and tolerate an outage of the database."""
        raise NotImplementedError

    def note(self, what: str) -> None:
        """Report an occurrence to the campaign."""
        with open(Path(self.settings.directory, "notes"), "a") as notes:
            notes.write(f"{what}\n")

    def plan(self) -> list[Step]:
        """Return the steps of a transaction. The first has no savepoint, since sqlite3 would send no BEGIN."""
        kinds = self.rng.choices(("keyed", "unkeyed", "job", "delayed job"), (6, 1, 2, 1), k=self.rng.randint(1, 4))
        savepoints = ["", *self.rng.choices(("", "release", "rollback"), k=len(kinds) - 1)]
        return list(map(Step, kinds, savepoints))

    def send(self, outbox: Any, step: Step, event: Event, *session: object) -> Any:
        """Pass an event to the outbox, and return what that returns. Django's takes no session."""
        if step.kind == "job":
            return outbox.enqueue(*session, self.audit, event)
        if step.kind == "delayed job":
            return outbox.enqueue(*session, self.audit.options(delay=0.5), event)
        return outbox.publish(*session, TOPIC, event, key=event.account)

    def should_commit(self) -> bool:
        """Decide how a writer's transaction ends."""
        if self.rng.random() < ROLLBACK_RATE:
            self.note(Note.ROLLBACK)
            return False
        self.traps.reach(Point.WRITER_BEFORE_COMMIT)
        return True

    def report_ready(self) -> None:
        faulthandler.register(signal.SIGUSR2, all_threads=True)
        self.note(f"ready {os.getpid()}")

    def write_on_threads(self) -> None:
        """Write without starting the service, like a web server that only publishes."""

        def write() -> None:
            while self.is_writing:
                time.sleep(self.rng.uniform(0, THINK_SECONDS_MAX))
                self.transact_once()

        with ThreadPoolExecutor(CONCURRENT_TRANSACTIONS) as threads:
            for running in [threads.submit(write) for _ in range(CONCURRENT_TRANSACTIONS)]:
                running.result()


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
