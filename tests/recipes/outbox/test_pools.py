"""Background work leaves the application's pool as it was: after a fork, and in its isolation level."""

from __future__ import annotations

import subprocess
import sys

import pytest
from sqlalchemy import Connection, Engine, MetaData, create_engine, event, make_url
from sqlalchemy.ext.asyncio import create_async_engine

import recipes
from recipes.integrations.sqlalchemy import AsyncOutbox
from recipes.integrations.sqlalchemy._engines import background_mode
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ONE_CONNECTION = {"pool_size": 1, "max_overflow": 0}


def make_serializable(engine: Engine, *, with_begin_listener: bool = False) -> None:
    """Choose the level in a listener, so that SQLAlchemy does not know of it."""

    @event.listens_for(engine, "connect")
    def configure(driver, _) -> None:
        # SQLAlchemy's asyncpg adapter may name a level in each BEGIN, which would override a session setting.
        if engine.dialect.driver == "asyncpg":
            driver.set_isolation_level("serializable")
            return
        scope = "SESSION CHARACTERISTICS AS" if engine.dialect.name == "postgresql" else "SESSION"
        driver.cursor().execute(f"SET {scope} TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        driver.commit()

    if with_begin_listener:
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("SELECT 1"))


def mode_of(connection: Connection) -> tuple[str, bool]:
    """Return the isolation level of a connection's transactions, and whether it commits each statement."""
    is_postgresql = connection.dialect.name == "postgresql"
    query = "SHOW transaction_isolation" if is_postgresql else "SELECT @@tx_isolation"
    level = connection.exec_driver_sql(query).scalar_one().lower()
    return level, connection.dialect.detect_autocommit_setting(connection.connection.dbapi_connection)


def record_levels_of_deletes(engine: Engine) -> set[str]:
    """Return a set that receives the isolation level in which each of the relay's deletions runs on PostgreSQL."""
    levels = set()

    @event.listens_for(engine, "before_cursor_execute")
    def record(connection, _cursor, statement: str, *_) -> None:
        if statement.startswith("DELETE FROM recipes_outbox "):
            levels.add(mode_of(connection)[0])

    return levels


@pytest.mark.parametrize("with_begin_listener", [False, True])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_relay_keeps_the_level_that_a_listener_has_set(open_shop, postgresql, driver, with_begin_listener):
    url = make_url(postgresql.create_database()).set(drivername=f"postgresql+{driver}")
    engine = create_engine(url, **ONE_CONNECTION)
    make_serializable(engine, with_begin_listener=with_begin_listener)
    levels = record_levels_of_deletes(engine)
    shop = open_shop(engine)
    shop.publish("x")
    with shop.svc:
        assert shop.drained() == ["x"]
    with engine.connect() as connection:
        assert mode_of(connection) == ("serializable", False)
    if with_begin_listener:
        assert levels == {"read committed"}


@pytest.mark.asyncio
@pytest.mark.parametrize(("driver", "with_begin_listener"), [("asyncpg", False), ("psycopg", False), ("psycopg", True)])
async def test_async_relay_keeps_the_level_that_a_listener_has_set(
    postgresql, node, namespace, driver, with_begin_listener
):
    url = make_url(postgresql.create_database()).set(drivername=f"postgresql+{driver}")
    engine, metadata = create_async_engine(url, **ONE_CONNECTION), MetaData()
    make_serializable(engine.sync_engine, with_begin_listener=with_begin_listener)
    levels = record_levels_of_deletes(engine.sync_engine)
    svc = recipes.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=60)
    outbox = AsyncOutbox(svc, engine, metadata=metadata)
    try:
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)
            await outbox.publish(connection, "events", "x")
        async with svc:
            await eventually(recipes.Topic(svc.client, "events").messages)
        async with engine.connect() as connection:
            assert await connection.run_sync(mode_of) == ("serializable", False)
    finally:
        await engine.dispose()
        await svc.client.close()
    if driver == "asyncpg" or with_begin_listener:
        assert levels == {"read committed"}


def test_failed_statement_of_the_relay_leaves_the_connection_as_it_was(open_shop, server_url):
    engine = create_engine(server_url, **ONE_CONNECTION)
    make_serializable(engine)
    shop = open_shop(engine, creates_tables=False)
    with shop.svc:
        shop.problem("outbox_relay_failing")
    with engine.connect() as connection:
        assert mode_of(connection) == ("serializable", False)


def test_relay_keeps_an_engine_in_autocommit_mode(open_shop, postgresql):
    shop = open_shop(create_engine(postgresql.create_database(), isolation_level="AUTOCOMMIT", **ONE_CONNECTION))
    shop.start_relay()
    shop.svc.stop()
    with shop.engine.connect() as connection:
        assert mode_of(connection) == ("read committed", True)


def test_relay_uses_the_schema_that_a_listener_sets_at_each_checkout(open_shop, postgresql):
    engine = create_engine(postgresql.create_database())
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA shop")
    event.listen(engine, "checkout", lambda driver, *_: driver.execute("SET search_path = shop"))
    shop = open_shop(engine)
    shop.publish("x")
    shop.svc.start()
    assert shop.drained() == ["x"]


def output_of(program: str, *arguments: object) -> list[str]:
    return subprocess.check_output([sys.executable, "-c", program, *map(str, arguments)], text=True).splitlines()


PRELOADED_APPLICATION = """
import os, sys, threading
from sqlalchemy import MetaData, create_engine, event
from recipes.integrations.sqlalchemy import Outbox
from recipes.sync import Service

url, endpoint, namespace = sys.argv[1:]
engine, metadata = create_engine(url), MetaData()
svc = Service("shop", endpoints=endpoint, namespace=namespace)
outbox = Outbox(svc, engine, metadata=metadata)
event.listen(engine, "connect", lambda _, record: record.info.update(pid=os.getpid()))
metadata.create_all(engine)
openers, has_queried = set(), threading.Event()

@event.listens_for(engine, "before_cursor_execute")
def record(connection, *_):
    openers.add(connection.info["pid"])
    has_queried.set()

if os.fork() == 0:
    with svc:
        has_queried.wait()
    print("child has its own connections:", openers == {os.getpid()}, flush=True)
    os._exit(0)
os.wait()
print("parent has idle connections:", engine.pool.checkedin())
metadata.drop_all(engine)
"""


@pytest.mark.processes
def test_forked_worker_does_not_use_the_connection_that_create_all_left(postgresql, node, namespace):
    output = output_of(PRELOADED_APPLICATION, postgresql.create_database(), node.endpoint, namespace)
    assert output == ["child has its own connections: True", "parent has idle connections: 1"]


PRELOADED_DJANGO_APPLICATION = """
import os, sys
import django
from django.conf import settings
from django.db import connection
from recipes.integrations.django.outbox import Outbox
from recipes.sync import Service

address = {"NAME": "postgres", "USER": "postgres", "HOST": "127.0.0.1", "PORT": sys.argv[1]}
options = {"pool": {"min_size": 1, "max_size": 1}}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "OPTIONS": options, **address}})
django.setup()
outbox = Outbox(Service("shop"))

def backend():
    with connection.cursor() as cursor:
        (pid,) = cursor.execute("SELECT pg_backend_pid()").fetchone()
    connection.close()
    return pid

parents = backend()
if os.fork() == 0:
    print("child has its own connection:", backend() != parents, flush=True)
    os._exit(0)
os.wait()
print("parent keeps its connection:", backend() == parents)
connection.close_pool()
"""


@pytest.mark.processes
def test_forked_worker_does_not_use_the_connection_pool_of_django(postgresql):
    pytest.importorskip("psycopg_pool")
    output = output_of(PRELOADED_DJANGO_APPLICATION, postgresql.port)
    assert output == ["child has its own connection: True", "parent keeps its connection: True"]


def test_connection_whose_mode_cannot_be_restored_does_not_return_to_the_pool(postgresql):
    engine = create_engine(postgresql.create_database(), **ONE_CONNECTION)

    @event.listens_for(engine, "rollback", once=True)
    def fail(_connection) -> None:
        raise RuntimeError("the listener has failed")

    try:
        with engine.connect() as connection, pytest.raises(RuntimeError, match="listener"), background_mode(connection):
            assert mode_of(connection) == ("read committed", True)
        with engine.connect() as connection:
            assert mode_of(connection) == ("read committed", False)
    finally:
        engine.dispose()
