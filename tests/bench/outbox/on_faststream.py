"""faststream-outbox relaying to NATS: ``python -m tests.bench.outbox.on_faststream SETTINGS ENDPOINT URL``."""

from __future__ import annotations

import asyncio
import json
import sys

import nats
from faststream import FastStream
from faststream.nats import JStream, NatsBroker
from faststream_outbox import OutboxBroker, make_outbox_table
from sqlalchemy import Engine, MetaData, text
from sqlalchemy.ext.asyncio import create_async_engine

TOPIC = "events"

COPY_ROWS = text(
    """
    WITH original AS (DELETE FROM outbox RETURNING *)
    INSERT INTO outbox (queue, payload, headers)
    SELECT queue, payload, headers FROM original, generate_series(1, :rows)
    """
)

metadata = MetaData()
table = make_outbox_table(metadata)


def fill(engine: Engine, rows: int, payload: object) -> None:
    """Create the table, and a backlog of copies of one real row."""

    async def publish_one() -> None:
        async_engine = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
        async with async_engine.begin() as connection:
            await OutboxBroker(async_engine, outbox_table=table).publish(payload, queue=TOPIC, session=connection)
        await async_engine.dispose()

    metadata.create_all(engine)
    asyncio.run(publish_one())
    with engine.begin() as connection:
        connection.execute(COPY_ROWS, {"rows": rows})
        connection.execute(text("ANALYZE outbox"))


async def stored_messages(endpoint: str) -> int:
    """Return how many messages the server has stored."""
    async with await nats.connect(f"nats://{endpoint}") as connection:
        return sum(stream.state.messages for stream in await connection.jetstream().streams_info())


def relay(settings: str, endpoint: str, url: str) -> None:
    """Run the relay of its README. With any settings, it also logs nothing and skips FastStream's validation."""
    subscriber_options = json.loads(settings)
    broker_options = {"logger": None, "apply_types": False} if subscriber_options else {}
    connections = subscriber_options.get("max_workers", 1) + 4
    engine = create_async_engine(url.replace("+psycopg", "+asyncpg"), pool_size=connections)
    outbox = OutboxBroker(engine, outbox_table=table, **broker_options)
    target = NatsBroker(f"nats://{endpoint}", **broker_options)

    @target.publisher(TOPIC, stream=JStream(TOPIC))
    @outbox.subscriber(TOPIC, **subscriber_options)
    async def forward(body: dict) -> dict:
        return body

    async def create_stream() -> None:
        connection = await target.connect()
        await connection.jetstream().add_stream(name=TOPIC, subjects=[TOPIC])

    asyncio.run(FastStream(outbox, logger=None, on_startup=[create_stream]).run())


if __name__ == "__main__":
    relay(*sys.argv[1:])
