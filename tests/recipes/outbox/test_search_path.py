"""A tenant's row reaches the table that the relay reads, or the call raises."""

from __future__ import annotations

import threading

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

import recipes
from recipes.errors import RecipeError
from recipes.integrations._outbox import ownership
from recipes.integrations.sqlalchemy import AsyncOutbox, Outbox
from tests.support.databases import async_url

pytestmark = pytest.mark.slow

ACME = {None: "acme"}


def add_tenant(shop) -> None:
    shop.execute("CREATE SCHEMA acme")
    shop.metadata.create_all(shop.engine.execution_options(schema_translate_map=ACME))


def rows_in(shop, schema: str) -> int:
    with shop.engine.connect() as connection:
        return connection.exec_driver_sql(f"SELECT count(*) FROM {schema}.recipes_outbox WHERE seq > 0").scalar()


def publish_with_path(outbox, engine, path: str) -> None:
    with engine.begin() as connection:
        connection.exec_driver_sql(f"SET search_path TO {path}")
        outbox.publish(connection, "events", path)


def test_row_ignores_the_schema_map_of_its_connection(open_shop, server_url, caplog):
    shop = open_shop(server_url)
    add_tenant(shop)
    try:
        identity = shop.keys().identity
        with shop.engine.execution_options(schema_translate_map=ACME).begin() as connection:
            shop.outbox.publish(connection, "events", "1")
        assert (shop.rows(), rows_in(shop, "acme"), shop.outbox._writer._core.monitor.identity) == (1, 0, identity)
        assert not caplog.messages
    finally:
        shop.execute("DROP SCHEMA acme" + (" CASCADE" if shop.engine.dialect.name == "postgresql" else ""))


@pytest.mark.parametrize("is_first_call", [True, False])
def test_search_path_to_a_copy_raises_without_waiting_for_the_pool(open_shop, postgresql, is_first_call):
    shop = open_shop(create_engine(postgresql.create_database(), pool_size=1, max_overflow=0))
    if not is_first_call:
        shop.publish_without_wakeup("before the tenant exists")
    add_tenant(shop)
    # The pool's only connection keeps this setting.
    shop.execute("SET search_path TO acme, public")
    with shop.engine.begin() as connection, pytest.raises(RecipeError, match=r"table acme\.recipes_outbox, which"):
        shop.outbox.publish(connection, "events", "refused")
    publish_with_path(shop.outbox, shop.engine, "public, acme")
    assert (rows_in(shop, "public"), rows_in(shop, "acme")) == (1 if is_first_call else 2, 0)


def test_table_with_a_schema_is_reached_with_any_search_path(open_shop, postgresql):
    shop = open_shop(postgresql.create_database())
    add_tenant(shop)
    publish_with_path(Outbox(shop.svc, shop.engine, metadata=MetaData(schema="public")), shop.engine, "acme")
    assert (rows_in(shop, "public"), rows_in(shop, "acme")) == (1, 0)


@pytest.mark.parametrize("name", ["connect", "begin"])
def test_search_path_that_a_listener_sets_for_the_relay_too_is_accepted(open_shop, postgresql, name):
    url = postgresql.create_database()
    shop = open_shop(url)
    add_tenant(shop)

    def connect(connection, _) -> None:
        connection.execute("SET search_path TO acme")
        connection.commit()

    def begin(connection) -> None:
        connection.exec_driver_sql("SET LOCAL search_path TO acme")

    engine = create_engine(url)
    event.listen(engine, name, connect if name == "connect" else begin)
    open_shop(engine).publish_without_wakeup("1")
    assert (rows_in(shop, "public"), rows_in(shop, "acme")) == (0, 1)


@pytest.mark.parametrize("has_copy", [False, True])
def test_insert_is_one_statement_and_runs_once_even_if_a_trigger_moves_the_row(open_shop, postgresql, has_copy):
    shop = open_shop(postgresql.create_database())
    if has_copy:
        add_tenant(shop)
    shop.keys()
    with shop.engine.connect() as connection:
        shop.outbox.publish(connection, "events", "1")
        statements = shop.record_statements()
        shop.outbox.publish(connection, "events", "2")
        assert len(statements) == 1
        connection.exec_driver_sql(
            "CREATE TABLE part () INHERITS (recipes_outbox); "
            "CREATE FUNCTION move() RETURNS trigger LANGUAGE plpgsql AS "
            "$$BEGIN INSERT INTO part VALUES (NEW.*); RETURN NULL; END$$; "
            "CREATE TRIGGER move BEFORE INSERT ON recipes_outbox FOR EACH ROW EXECUTE FUNCTION move()"
        )
        shop.outbox.publish(connection, "events", "3")
        assert connection.exec_driver_sql("SELECT count(*) FROM recipes_outbox").scalar() == 3


@pytest.mark.parametrize("evidence", ["default path", "running relay"])
def test_check_opens_no_connection_if_the_caller_has_the_answer(open_shop, postgresql, evidence):
    shop = open_shop(postgresql.create_database())
    add_tenant(shop)
    opened = []
    with shop.engine.begin() as connection:
        if evidence == "running relay":
            shop.keys()
            now = f"CAST(EXTRACT(EPOCH FROM now()) AS bigint) - {ownership._EPOCH_SECONDS}"
            connection.exec_driver_sql(f"INSERT INTO recipes_outbox_id SELECT {now}, id FROM recipes_outbox_id")
            connection.exec_driver_sql("SET LOCAL search_path TO public, acme")
        event.listen(shop.engine, "connect", lambda *_: opened.append(threading.current_thread()))
        shop.outbox.publish(connection, "events", "1")
    assert (shop.rows(), threading.current_thread() in opened) == (1, False)


def test_copy_is_refused_on_another_engine_and_despite_an_old_record(open_shop, postgresql):
    url = postgresql.create_database()
    shop = open_shop(url)
    add_tenant(shop)
    shop.execute("INSERT INTO acme.recipes_outbox_id VALUES (1, 'id'), (200000000, 'id')")
    tenant = create_engine(url, connect_args={"options": "-csearch_path=acme"}, poolclass=NullPool)
    with tenant.begin() as connection, pytest.raises(RecipeError, match="does not read"):
        shop.outbox.publish(connection, "events", "refused")


def test_tables_that_a_transaction_has_created_are_accepted_until_it_commits(open_shop, postgresql):
    shop = open_shop(postgresql.create_database())
    with shop.engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA acme; SET LOCAL search_path TO acme")
        shop.metadata.create_all(connection)
        shop.outbox.publish(connection, "events", "as in a test that rolls back")
    with pytest.raises(RecipeError, match="does not read"):
        publish_with_path(shop.outbox, shop.engine, "acme")


@pytest.mark.asyncio
async def test_async_outbox_checks_the_search_path(open_shop, postgresql, node, namespace):
    url = postgresql.create_database()
    add_tenant(open_shop(url))
    engine = create_async_engine(async_url(url))
    svc = recipes.Service("shop", endpoints=node.endpoint, namespace=namespace)
    outbox = AsyncOutbox(svc, engine, metadata=MetaData())
    async with engine.connect() as connection:
        await outbox.publish(connection, "events", "accepted")
        await connection.exec_driver_sql("SET LOCAL search_path TO acme")
        with pytest.raises(RecipeError, match="does not read"):
            await outbox.publish(connection, "events", "refused")
    await engine.dispose()
