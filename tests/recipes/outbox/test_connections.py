"""Background work closes a connection that has failed, and at a stop those that it has opened."""

from __future__ import annotations

import secrets
from operator import methodcaller

import pytest
from sqlalchemy import MetaData, QueuePool, create_engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

import recipes
from recipes.integrations.sqlalchemy import AsyncOutbox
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
    shop.engine.dispose()
    shop.svc.stop()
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
    shop.problem("outbox_relay_failing")  # So the relay has opened the only connection.
    shop.metadata.create_all(shop.engine)
    with pytest.raises(ConnectionError), shop.failing():
        shop.outbox._writer._tables.oldest()
    shop.publish("x")
    shop.svc.stop()
    assert (shop.rows(), shop.stored()) == (0, ["x"])


@pytest.mark.slow
def test_reads_of_the_relay_need_the_primary_but_no_privilege_to_update(open_shop, postgresql):
    """PostgreSQL rejects the same statements in a read-only transaction as on a standby."""
    owner = open_shop(postgresql.create_database())
    owner.publish("x")
    owner.execute("CREATE ROLE relay LOGIN; GRANT SELECT, DELETE ON recipes_outbox TO relay")
    as_relay = owner.engine.url.set(username="relay")
    on_standby = create_engine(as_relay, connect_args={"options": "-c default_transaction_read_only=on"})
    primary, standby = (
        open_shop(engine, creates_tables=False).outbox._writer._tables
        for engine in (create_engine(as_relay), on_standby)
    )
    for read in (methodcaller("sizes", 5, [], []), methodcaller("rows", [1]), methodcaller("count", None)):
        assert read(primary)
        with pytest.raises(DBAPIError, match="in a read-only transaction"):
            read(standby)
    assert (standby.oldest().seq, standby.count(5)) == (1, 1)  # The monitor runs in every process, and only reads.
