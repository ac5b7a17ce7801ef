"""This project's programs in the benchmark: ``python -m tests.bench.outbox.on_recipes PROGRAM ENDPOINT URL``."""

from __future__ import annotations

import asyncio
import itertools
import sys
import time

from sqlalchemy import Engine, MetaData, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from recipes import Service, sync
from recipes.integrations.sqlalchemy import AsyncOutbox, Outbox

TOPIC = "events"
TIMED_TOPIC = "timed"
KEYS = 1000
PAYLOAD = {"number": 1, "note": "n" * 100}

COPY_ROWS = text(
    """
    WITH original AS (DELETE FROM recipes_outbox RETURNING *)
    INSERT INTO recipes_outbox (seq, id, destination, lane, envelope, payload, size, created_ms)
    SELECT 1 + n, md5(n::text), destination, md5((n % :keys)::text), replace(envelope, 'KEY', (n % :keys)::text),
        payload, size, created_ms
    FROM original, generate_series(1, :rows) AS n
    """
)


def create_outbox(service: sync.Service, engine: Engine) -> Outbox:
    """Return an outbox whose tables exist."""
    metadata = MetaData()
    outbox = Outbox(service, engine, metadata=metadata)
    metadata.create_all(engine)
    return outbox


def fill(engine: Engine, rows: int) -> None:
    """Create the tables, and a backlog of copies of one real row. Their sequence numbers start at 2."""
    outbox = create_outbox(sync.Service("bench"), engine)
    with engine.connect() as connection:
        outbox.publish(connection, TOPIC, PAYLOAD, key="KEY")
        connection.execute(COPY_ROWS, {"rows": rows, "keys": KEYS})
        connection.execute(text("ANALYZE recipes_outbox"))
        # Commit through the driver, because a commit through SQLAlchemy would start the outbox's monitor in this
        # process.
        connection.connection.commit()


def report_time(message: str) -> None:
    print(time.monotonic(), flush=True)


async def report_time_async(message: str) -> None:
    report_time(message)


def blocking_relay(endpoint: str, url: str) -> None:
    service = sync.Service("bench", endpoints=endpoint)
    Outbox(service, create_engine(url), metadata=MetaData())
    service.subscribe(TIMED_TOPIC)(report_time)
    service.serve()


def async_relay(endpoint: str, url: str) -> None:
    service = Service("bench", endpoints=endpoint)
    AsyncOutbox(service, create_async_engine(url.replace("+psycopg", "+asyncpg")), metadata=MetaData())
    service.subscribe(TIMED_TOPIC)(report_time_async)
    asyncio.run(service.serve())


def publish_loop(endpoint: str, url: str) -> None:
    service = sync.Service("bench", endpoints=endpoint)
    for key in itertools.cycle(range(KEYS)):
        service.publish(TOPIC, PAYLOAD, key=key)


if __name__ == "__main__":
    programs = {"blocking": blocking_relay, "async": async_relay, "publish": publish_loop}
    programs[sys.argv[1]](*sys.argv[2:])
