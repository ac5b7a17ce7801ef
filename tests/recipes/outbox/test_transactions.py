"""An event is in the caller's SQLAlchemy transaction, or the outbox says that it is not."""

from __future__ import annotations

import asyncio
import gc
import json
import runpy
import sys
from contextlib import aclosing, suppress
from dataclasses import dataclass

import pytest
import sqlalchemy
from sqlalchemy import (
    Column,
    Delete,
    ForeignKey,
    Integer,
    Table,
    Update,
    create_engine,
    event,
    literal_column,
    make_url,
    select,
)
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, mapped_column, registry, relationship, selectinload

import recipes
from recipes.integrations.sqlalchemy import AsyncOutbox
from recipes.sync import Topic
from tests.recipes.outbox.shop import Shop, define_models
from tests.support.databases import async_url


@pytest.fixture
def warnings(caplog):
    """Returns the outbox's warnings so far."""
    gc.collect(1)
    caplog.clear()
    return lambda: [record.getMessage() for record in caplog.records if record.name == "recipes.outbox"]


def variant_of(shop: Shop):
    return shop.engine.execution_options(logging_token="variant")


def connections_that_insert(shop: Shop) -> set:
    """Return a set that receives the connection of each later INSERT."""
    connections = set()

    @event.listens_for(shop.engine, "before_cursor_execute")
    def note(connection, _cursor, statement: str, *_) -> None:
        if statement.startswith("INSERT"):
            connections.add(connection)

    return connections


def delivery_of(shop: Shop):
    topic = Topic(shop.svc.client, "events")
    topic.publish("x")
    with topic.consume("billing", shards=1) as member:
        return next(iter(member))


@pytest.fixture
def impatient_shop(open_shop, sqlite_url) -> Shop:
    """A second connection fails on the first one's lock, instead of waiting for it."""
    return open_shop(sqlite_url.replace("timeout=60", "timeout=0"))


@pytest.mark.parametrize(
    ("has_default", "key", "publishes_first"),
    [
        (False, "base", True),
        (False, "model", True),
        (True, "base", True),
        (True, "base", False),
        (True, "model", False),
    ],
)
def test_event_uses_the_connection_of_the_bound_models(impatient_shop, warnings, has_default, key, publishes_first):
    shop = impatient_shop
    bound = shop.Account if key == "model" else shop.Account.__base__
    used = connections_that_insert(shop)
    with Session(shop.engine if has_default else None, binds={bound: variant_of(shop)}) as session, session.begin():
        if publishes_first:
            shop.outbox.publish(session, "events", "opening")
        session.add(shop.Account(id=1))
        shop.outbox.publish(session, "events", "opened")
        shop.outbox.publish(session, "events", "funded")
    assert (len(used), warnings()) == (1, [])


def test_claim_uses_the_connection_of_the_bound_models(impatient_shop):
    shop = impatient_shop
    used = connections_that_insert(shop)
    with Session(shop.engine, binds={shop.Account.__base__: variant_of(shop)}) as session, session.begin():
        assert shop.inbox.claim(session, delivery_of(shop))
        session.add(shop.Account(id=1))
    assert len(used) == 1


def test_event_stays_on_the_default_engine_if_binds_are_for_other_models(impatient_shop, warnings):
    shop = impatient_shop
    used = connections_that_insert(shop)
    with Session(shop.engine, binds={define_models()[1]: variant_of(shop)}) as session, session.begin():
        session.add(shop.Account(id=1))
        shop.outbox.publish(session, "events", "opened")
    assert (len(used), warnings()) == (1, [])


def test_ambiguous_binds_are_warned_of_until_they_name_the_table(impatient_shop, warnings):
    shop, variant = impatient_shop, variant_of(impatient_shop)
    used = connections_that_insert(shop)
    with Session(shop.engine, binds={shop.Account: variant, shop.table: variant}) as session, session.begin():
        shop.outbox.publish(session, "events", "opening")
        session.add(shop.Account(id=1))
    assert (len(used), warnings()) == (1, [])
    with Session(shop.engine, binds={shop.Account: variant}) as session, session.begin():
        shop.outbox.publish(session, "events", "1")
        shop.outbox.publish(session, "events", "2")
    (warning,) = warnings()
    assert "add metadata.tables['recipes_outbox'] to the session's binds" in warning


def test_changes_that_are_bound_to_another_database_are_reported(shop, open_shop, tmp_path, warnings):
    other = open_shop(f"sqlite:///{tmp_path / 'other.db'}")
    with Session(shop.engine, binds={shop.Account: other.engine}) as session, session.begin():
        session.add(shop.Account(id=1))
        shop.outbox.publish(session, "events", "opened")
    (warning,) = warnings()
    assert "may commit without your changes" in warning


def test_binds_without_an_engine_for_the_table_are_warned_of_and_the_event_is_kept(shop, open_shop, tmp_path, warnings):
    other = open_shop(f"sqlite:///{tmp_path / 'other.db'}")
    with Session(binds={shop.Account: other.engine}) as session, session.begin():
        shop.outbox.publish(session, "events", "opened")
    (warning,) = warnings()
    assert ("may commit without your changes" in warning, shop.rows()) == (True, 1)


@pytest.mark.parametrize("has_binds", [False, True])
def test_event_and_claim_follow_the_flush_of_a_routing_session(impatient_shop, warnings, has_binds):
    shop, replica = impatient_shop, create_engine("sqlite://")

    class RoutingSession(Session):
        """As in SQLAlchemy's manual, which does not name inserts."""

        def get_bind(self, mapper=None, clause=None):
            if self._flushing or isinstance(clause, Update | Delete):
                return super().get_bind(mapper, clause=clause)
            return replica

    used = connections_that_insert(shop)
    with RoutingSession(shop.engine, binds={shop.Account: variant_of(shop)} if has_binds else None) as session:
        session.add(shop.Account(id=1))
        assert shop.inbox.claim(session, delivery_of(shop))
        shop.outbox.publish(session, "events", "opened")
        assert session.get_bind() is replica
        session.commit()
    assert (len(used), shop.rows(), warnings()) == (1, 1, [])


def test_get_bind_may_rely_on_a_mapper_during_a_flush(shop, warnings):
    class RoutingSession(Session):
        def get_bind(self, mapper=None, clause=None):
            return {shop.Account: shop.engine}[mapper.class_] if self._flushing else shop.engine

    used = connections_that_insert(shop)
    with RoutingSession() as session, session.begin():
        session.add(shop.Account(id=1))
        shop.outbox.publish(session, "events", "opened")
    assert (len(used), shop.rows(), warnings()) == (1, 1, [])


@pytest.mark.parametrize("is_released", [False, True])
def test_changes_of_a_savepoint_choose_the_engine_unless_it_is_rolled_back(shop, is_released):
    variant = variant_of(shop)
    chooser = shop.outbox._writer.transactions._binds
    with Session(shop.engine, binds={shop.Account: variant}) as session:
        savepoint = session.begin_nested()
        session.add(shop.Account(id=1))
        session.flush()
        savepoint.commit() if is_released else savepoint.rollback()
        assert chooser.choose(session, shop.table) is (variant if is_released else shop.engine)


@pytest.mark.parametrize("publishes_in_listener", [False, True])
def test_object_that_a_listener_adds_chooses_the_engine(
    impatient_shop, open_shop, tmp_path, warnings, publishes_in_listener
):
    shop, other = impatient_shop, open_shop(f"sqlite:///{tmp_path / 'other.db'}")
    used = connections_that_insert(shop)
    with Session(shop.engine, binds={shop.Account: variant_of(shop), other.Account: other.engine}) as session:

        @event.listens_for(session, "before_flush")
        def audit(*_) -> None:
            session.add(shop.Account(id=1))
            if publishes_in_listener:
                shop.outbox.publish(session, "events", "audited")

        session.add(other.Account(id=1))
        shop.outbox.publish(session, "events", "opened")
    assert (len(used), warnings()) == (1, [])


def calls_for_one_event(shop: Shop, objects: int, moment: str) -> int:
    """Count the function calls of a publish in a transaction that has changed so many objects."""
    calls = []

    def publish(*_) -> None:
        shop.outbox.publish(session, "events", "fills the caches")
        previous = sys.getprofile()
        sys.setprofile(lambda _frame, kind, _: calls.append(kind))
        try:
            shop.outbox.publish(session, "events", "counted")
        finally:
            sys.setprofile(previous)

    with Session(shop.engine, binds={shop.Account: variant_of(shop)}) as session:
        accounts = [shop.Account(id=number) for number in range(objects)]
        session.add_all(accounts)
        if moment == "later":
            publish()
        else:
            event.listen(session, moment, publish)
            session.flush()
    return calls.count("call")


@pytest.mark.parametrize("moment", ["later", "before_flush", "after_flush"])
def test_cost_of_an_event_does_not_grow_with_the_changed_objects(shop, moment):
    # A garbage collection would run finalizers, whose calls would be counted.
    gc.disable()
    try:
        assert calls_for_one_event(shop, 300, moment) < 1.1 * calls_for_one_event(shop, 30, moment)
    finally:
        gc.enable()


def test_autocommit_is_warned_of_once_and_the_event_is_kept(open_shop, url, warnings):
    shop = open_shop(url)
    shop.publish("in a transaction")
    assert warnings() == []
    with Session(shop.engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        shop.outbox.publish(session, "events", "1")
        shop.outbox.publish(session, "events", "2")
    (warning,) = warnings()
    assert "use a connection without AUTOCOMMIT" in warning
    assert shop.rows() == 3


@pytest.mark.slow
@pytest.mark.parametrize("storage_engine", ["MyISAM", "Aria"])
def test_table_without_transactions_is_warned_of_with_the_fix(open_shop, mariadb, warnings, storage_engine):
    url = mariadb.create_database()
    shop = open_shop(url)
    for table in ("recipes_outbox", "recipes_inbox"):
        shop.execute(f"ALTER TABLE {table} ENGINE={storage_engine}")
    with shop.begin() as session:
        shop.outbox.publish(session, "events", "1")
        shop.outbox.publish(session, "events", "2")
        shop.inbox.claim(session, delivery_of(shop))
    assert [f"uses the storage engine {storage_engine}" in warning for warning in warnings()] == [True, True]
    for warning in warnings():
        shop.execute(warning.split("'")[-2])
    restarted = open_shop(url)
    with Session(restarted.engine) as session:
        restarted.outbox.publish(session, "events", "rolled back")
    assert (shop.rows(), len(warnings())) == (2, 2)


@pytest.mark.slow
@pytest.mark.parametrize("dialect", ["mysql", "mariadb"])
def test_new_tables_have_transactions_whatever_the_default_engine(open_shop, mariadb, warnings, dialect):
    url = make_url(mariadb.create_database()).set(drivername=f"{dialect}+pymysql")
    shop = open_shop(create_engine(url, connect_args={"init_command": "SET default_storage_engine = MyISAM"}))
    with Session(shop.engine) as session:
        shop.outbox.publish(session, "events", "rolled back")
        shop.inbox.claim(session, delivery_of(shop))
    assert (shop.rows(), warnings()) == (0, [])


@pytest.mark.parametrize("commits", [False, True])
def test_released_savepoints_commit_only_with_their_transaction(open_shop, url, commits):
    shop = open_shop(url)
    with shop.engine.connect() as connection:
        # Run twice, because the connection's second transaction must behave like its first.
        for _ in range(2):
            with connection.begin_nested(), connection.begin_nested():
                shop.outbox.publish(connection, "events", "first write")
            with suppress(KeyError), connection.begin_nested():
                shop.outbox.publish(connection, "events", "rolled back")
                raise KeyError
            with connection.begin_nested():
                shop.outbox.publish(connection, "events", "later write")
            connection.commit() if commits else connection.rollback()
    assert shop.rows() == (4 if commits else 0)


def test_claim_in_a_released_savepoint_is_rolled_back_with_the_changes_before_it(shop):
    delivery = delivery_of(shop)
    for _ in range(2):
        with Session(shop.engine) as session:
            with session.begin_nested():
                session.add(shop.Account(id=1))
                assert shop.inbox.claim(session, delivery)
            session.rollback()


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_event_in_a_session_that_is_dropped_after_its_block_is_reported(shop, warnings):
    with shop.begin() as session:
        session.add(shop.Account(id=1))
    shop.outbox.publish(session, "events", "too late")
    del session
    gc.collect()
    (warning,) = warnings()
    assert "the topic 'events' is lost" in warning


def test_event_between_the_commit_and_the_close_is_reported(shop, warnings):
    with Session(shop.engine) as session:
        with session.begin():
            session.add(shop.Account(id=1))
        shop.outbox.enqueue(session, shop.svc.task(name="greet")(lambda: None))
    (warning,) = warnings()
    assert "the task 'greet' is lost" in warning


def test_event_with_an_attribute_that_was_read_after_the_commit_is_reported(shop, warnings):
    with Session(shop.engine) as session:
        with session.begin_nested():
            session.add(shop.Account(id=1))
        shop.outbox.publish(session, "events", "rolled back with its account")
    assert warnings() == []
    with Session(shop.engine) as session:
        account = shop.Account(id=2)
        session.add(account)
        session.commit()
        shop.outbox.publish(session, "events", "opened", key=account.id)
    (warning,) = warnings()
    assert "the topic 'events' is lost" in warning


def test_transaction_that_a_publish_begins_may_end_in_any_deliberate_way(shop, warnings):
    def publish() -> None:
        shop.outbox.publish(session, "events", "x")

    with Session(shop.engine) as session:
        publish()  # The session has never committed, so closing it is an ordinary rollback.
    publish()
    session.commit()
    publish()
    session.rollback()
    with suppress(KeyError), session:
        publish()
        raise KeyError
    with session:
        publish()
        session.add(shop.Account(id=1))
    with session:
        publish()
        session.add(shop.Account(id=1))
        session.flush()
    with shop.engine.begin() as connection:
        session = Session(connection)
        publish()
    session = None
    gc.collect()
    assert (shop.rows(), warnings()) == (2, [])


def test_session_can_stream_objects_with_their_relationships_after_a_publish(shop):
    class Card(shop.Account.__base__):
        __tablename__ = "cards"
        id = mapped_column(ForeignKey("accounts.id"), primary_key=True)
        account = relationship(shop.Account)

    shop.metadata.create_all(shop.engine)
    with Session(shop.engine) as session:
        session.add(Card(account=shop.Account(id=1)))
        shop.outbox.publish(session, "events", "issued")
        session.commit()
        session.expunge_all()
        cards = select(Card).options(selectinload(Card.account)).execution_options(yield_per=10)
        assert [card.account.id for card in session.scalars(cards)] == [1]


def test_listener_of_one_session_can_publish_after_its_flush(shop, warnings):
    with Session(shop.engine) as session:
        event.listen(session, "after_flush", lambda *_: shop.outbox.publish(session, "events", "opened"))
        session.add(shop.Account(id=1))
        session.commit()
    assert (shop.rows(), warnings()) == (1, [])


def map_order(metadata):
    @dataclass
    class Order:
        id: int | None = None
        seats: int = 1
        version: int = 1

    columns = [Column("id", Integer, primary_key=True), Column("seats", Integer)]
    version = Column("version", Integer, onupdate=literal_column("version + 1"))
    registry().map_imperatively(Order, Table("orders", metadata, *columns, version))
    return Order


def test_payload_has_the_values_that_the_flush_assigns(shop):
    order_class = map_order(shop.metadata)
    shop.metadata.create_all(shop.engine)

    def ship(order) -> None: ...

    # The annotation is set by hand, because a string annotation cannot refer to a local class.
    ship.__annotations__["order"] = order_class
    ship = shop.svc.task(ship)

    with shop.begin() as session:
        order = order_class()
        session.add(order)
        shop.outbox.publish(session, "events", order)
        order.seats = 2
        shop.outbox.enqueue(session, ship, order)
        payloads = session.scalars(select(shop.table.c.payload).order_by(shop.table.c.seq)).all()
    assert list(map(json.loads, payloads)) == [
        {"id": 1, "seats": 1, "version": 1},
        {"order": {"id": 1, "seats": 2, "version": 2}},
    ]


@pytest.mark.asyncio
async def test_async_event_has_the_new_id_and_stays_in_the_bound_transaction(url, node, namespace, warnings):
    svc = recipes.Service("shop", endpoints=node.endpoint, namespace=namespace)
    engine, metadata = create_async_engine(async_url(url)), sqlalchemy.MetaData()
    outbox, order_class = AsyncOutbox(svc, engine, metadata=metadata), map_order(metadata)
    payloads = select(metadata.tables["recipes_outbox"].c.payload)
    try:
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)
        async with AsyncSession(binds={order_class: engine.execution_options(logging_token="variant")}) as session:
            async with session.begin_nested():
                order = order_class()
                session.add(order)
                await outbox.publish(session, "events", order)
            assert json.loads(await session.scalar(payloads, bind_arguments={"mapper": order_class}))["id"] == 1
        async with engine.connect() as connection:
            assert (await connection.scalar(payloads), warnings()) == (None, [])
    finally:
        await engine.dispose()
        await svc.client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize("close", [lambda session: session, aclosing], ids=["block", "call"])
@pytest.mark.parametrize("error", [None, KeyError, asyncio.CancelledError])
async def test_async_close_after_the_last_commit_is_reported_unless_an_exception_causes_it(
    shop, sqlite_url, node, namespace, warnings, close, error
):
    svc = recipes.Service("shop", endpoints=node.endpoint, namespace=namespace)
    engine = create_async_engine(async_url(sqlite_url))
    outbox = AsyncOutbox(svc, engine, metadata=shop.metadata)
    try:
        with suppress(KeyError, asyncio.CancelledError):
            async with close(AsyncSession(engine)) as session:
                session.add(shop.Account(id=1))
                await session.commit()
                await outbox.publish(session, "events", "rolled back")
                if error is not None:
                    raise error
    finally:
        await engine.dispose()
        await svc.client.close()
    assert shop.rows() == 0
    assert ["the topic 'events' is lost" in warning for warning in warnings()] == ([] if error else [True])


def test_sharded_session_is_rejected_with_a_fix_that_works(shop):
    choosers = {"identity_chooser": lambda *_, **__: ["eu"], "execute_chooser": lambda _: ["eu"]}
    with ShardedSession(lambda *_, **__: "eu", shards={"eu": shop.engine}, **choosers) as session:
        session.add(shop.Account(id=1))
        with pytest.raises(TypeError, match=r"pass session.connection\(bind_arguments={'shard_id'"):
            shop.outbox.publish(session, "events", "opened")
        shop.outbox.publish(session.connection(bind_arguments={"shard_id": "eu"}), "events", "opened")
        session.commit()
    assert shop.rows() == 1


def test_sqlalchemy_1_4_is_refused_with_the_minimum_version(monkeypatch):
    monkeypatch.setattr(sqlalchemy, "__version__", "1.4.54")
    with pytest.raises(ImportError, match=r"needs SQLAlchemy 2\.0\.43 or later, but 1\.4\.54 is installed"):
        runpy.run_path(recipes.integrations.sqlalchemy.__file__)
