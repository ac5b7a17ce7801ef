"""The application. As a program, it is the worker that ``RESTORE_WORKER`` names, in the current directory."""

from __future__ import annotations

import fcntl
import itertools
import logging
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy import Column, Connection, Integer, MetaData, String, Table, create_engine, event

from recipes.errors import RecipeError
from recipes.integrations.sqlalchemy import Inbox, Outbox
from recipes.sync import Delivery, Job, Leadership, Service

WORKERS = ("first", "second")
WORKER_VARIABLE = "RESTORE_WORKER"
DATABASE_FILE = "shop.db"
HOLD_SECONDS = 0.2

ORDER_SECONDS = 2.0
"""The pause between orders.

After an old backup is restored, all earlier orders are handled again while new ones arrive. With a shorter pause, a
busy machine would never catch up.
"""

logger = logging.getLogger("application")

metadata = MetaData()
facts = Table(
    "facts",
    metadata,
    Column("id", Integer, primary_key=True),
    Column("kind", String),
    Column("subject", String),
    Column("number", Integer),
)
"""Everything that happened, in the order of the commits. ``history.Fact`` describes a row."""

engine = create_engine(f"sqlite:///{DATABASE_FILE}?timeout=60")
# The database never fails here, so its commits need not wait for the disk.
event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA synchronous=OFF"))
svc = Service("shop", pools=["default", *os.environ.get(WORKER_VARIABLE, "").split()])
outbox = Outbox(svc, engine, metadata=metadata)
inbox = Inbox(svc, engine, metadata=metadata)


def insert(connection: Connection, kind: str, subject: str, number: int = 0) -> None:
    connection.execute(facts.insert().values(kind=kind, subject=subject, number=number))


def record(kind: str, subject: str, number: int = 0) -> None:
    with engine.begin() as connection:
        insert(connection, kind, subject, number)


@contextmanager
def exclusively(right: str) -> Iterator[None]:
    """Hold a file lock while this process believes that it is the only holder of ``right``.

    If another process has the file lock already, record that there are two holders.
    """
    with open(f"{right}.lock", "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            record("two holders", right)
        yield


@svc.subscribe("orders", group="receipts", replay=True, max_tries=None, timeout=60)
def write_receipt(order: str, delivery: Delivery) -> None:
    worker, number = order.split()
    with engine.begin() as connection:
        if inbox.claim(connection, delivery):
            insert(connection, "receipt", worker, int(number))


@svc.task(name="ship", timeout=60)
def ship(worker: str, number: int, job: Job) -> None:
    with engine.begin() as connection:
        if inbox.claim(connection, job):
            insert(connection, "shipment", worker, number)


def declare_ping(worker: str) -> None:
    """Give a worker a queue of its own, so that no other worker can hide that it is stuck."""

    @svc.task(name=f"ping-{worker}", pool=worker, timeout=60)
    def ping(number: int) -> None:
        record("ping", worker, number)


for name in WORKERS:
    declare_ping(name)


@svc.leader("planner")
def plan(leadership: Leadership) -> None:
    with exclusively("leader"):
        record("term", "planner")
        leadership.revoked.wait()


def take_orders(worker: str, stop: threading.Event) -> None:
    for number in itertools.count():
        if stop.wait(ORDER_SECONDS):
            record("closed", worker)
            return
        with engine.begin() as connection:
            insert(connection, "order", worker, number)
            outbox.publish(connection, "orders", f"{worker} {number}", key=worker)
            outbox.enqueue(connection, ship, worker, number)


def take_lock(worker: str, stop: threading.Event) -> None:
    while not stop.wait(2 * HOLD_SECONDS):
        try:
            with svc.lock("locks/ledger") as held:
                with exclusively("lock"):
                    time.sleep(HOLD_SECONDS)
                record("lock", worker, held.fencing_token)
        except RecipeError as error:
            logger.info("the lock was not acquired, or was lost: %s", error)


def main(worker: str) -> None:
    """Take orders until the first line of the standard input, and work until its end."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    stop = threading.Event()
    svc.start()
    for work in (take_orders, take_lock):
        threading.Thread(target=work, args=(worker, stop), daemon=True).start()
    sys.stdin.readline()
    stop.set()
    sys.stdin.read()


if __name__ == "__main__":
    main(os.environ[WORKER_VARIABLE])
