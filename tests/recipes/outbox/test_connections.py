"""Background work closes a connection that has failed, and at a stop those that it has opened.

Its reads go to the primary behind Pgpool-II, and have no side effects.
"""

from __future__ import annotations

import secrets

import pytest
from sqlalchemy import MetaData, QueuePool, create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

import recipes
from recipes.integrations.sqlalchemy import AsyncOutbox
from tests.recipes.outbox.table_hooks import ARCHIVE_BY_RULE, RAISE_AT_EVERY_WRITE
from tests.support.databases import async_url

pytestmark = [pytest.mark.one_server_suffices, pytest.mark.usefixtures("no_checks")]

READ_ONLY = {
    "sqlite": "PRAGMA query_only = ON",
    "postgresql": "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY",
    "mariadb": "SET SESSION TRANSACTION READ ONLY",
}


def test_relay_replaces_a_read_only_connection(open_shop, url):
    shop = open_shop(create_engine(url, pool_size=1, max_overflow=0, pool_pre_ping=True))
    shop.publish("x")
    shop.execute(READ_ONLY[shop.engine.dialect.name])
    shop.svc.start()
    assert shop.drained() == ["x"]


def test_stop_relays_and_leaves_a_disposed_pool_empty(shop):
    shop.start_relay()
    shop.publish_without_wakeup("x")
    first_pool = shop.engine.pool
    shop.engine.dispose()
    shop.svc.stop()
    # Dispose of the old pool again, because the relay may have returned a connection to it.
    first_pool.dispose()
    assert (shop.engine.pool.checkedin(), shop.stored()) == (0, ["x"])


@pytest.mark.asyncio
async def test_async_stop_closes_every_connection_that_the_relay_has_opened(shop, sqlite_url, node, namespace):
    shop.publish("x")
    svc = recipes.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=60)
    engine = create_async_engine(async_url(sqlite_url))
    AsyncOutbox(svc, engine, metadata=MetaData())
    connections = []
    event.listen(engine.sync_engine, "connect", lambda connection, _: connections.append(connection))
    event.listen(engine.sync_engine, "close", lambda connection, _: connections.remove(connection))
    async with svc:
        pass
    assert (connections, shop.rows()) == ([], 0)


def test_stop_keeps_the_connections_of_the_application(open_shop, sqlite_url):
    shop = open_shop(create_engine(sqlite_url, pool_size=1, max_overflow=0))
    shop.execute("CREATE TEMPORARY TABLE scratch (id INTEGER)")
    shop.start_relay()
    shop.svc.stop()
    shop.execute("SELECT * FROM scratch")


def test_in_memory_database_survives_a_failure_and_a_stop(open_shop):
    url = f"sqlite:///file:{secrets.token_hex(8)}?mode=memory&cache=shared&uri=true&check_same_thread=false"
    shop = open_shop(create_engine(url, poolclass=QueuePool, pool_size=1, max_overflow=0), creates_tables=False)
    shop.svc.start()
    # The relay fails on the missing table, which shows that it has opened the pool's only connection.
    shop.problem("outbox_relay_failing")
    shop.metadata.create_all(shop.engine)
    with pytest.raises(ConnectionError), shop.failing():
        shop.outbox._writer._tables.oldest()
    shop.publish("x")
    shop.svc.stop()
    assert (shop.rows(), shop.stored()) == (0, ["x"])


@pytest.mark.slow
def test_reads_of_the_relay_call_a_volatile_function_and_need_only_select(open_shop, postgresql):
    """Pgpool-II sends a query to the primary if the catalog lists one of its functions as volatile."""
    owner = open_shop(postgresql.create_database())
    owner.publish("x")
    owner.execute("CREATE ROLE reader LOGIN; GRANT SELECT ON recipes_outbox TO reader")
    reader = open_shop(create_engine(owner.engine.url.set(username="reader")), creates_tables=False)
    tables, statements = reader.outbox._writer._tables, reader.record_statements()
    assert (len(tables.sizes(5, [], [])), len(tables.rows([1])), tables.count(None)) == (1, 1, 1)
    assert ["clock_timestamp()" in statement for statement in statements] == [True] * 3


@pytest.mark.slow
def test_table_with_an_on_delete_rule_is_relayed(open_shop, postgresql):
    shop = open_shop(postgresql.create_database())
    shop.execute(ARCHIVE_BY_RULE.format(table="recipes_outbox"))
    shop.publish("x")
    shop.start_relay()
    shop.svc.stop()
    assert (shop.rows(), shop.stored()) == (0, ["x"])
    with shop.engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT seq FROM archive").all() == [(1,)]


@pytest.mark.slow
def test_idle_poll_fires_no_statement_level_trigger(open_shop, postgresql):
    shop = open_shop(postgresql.create_database())
    shop.execute(RAISE_AT_EVERY_WRITE.format(table="recipes_outbox"))
    tables = shop.outbox._writer._tables
    assert (tables.sizes(5, [], []), tables.count(None)) == ([], 0)
