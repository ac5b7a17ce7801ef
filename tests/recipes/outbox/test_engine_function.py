"""An outbox and an inbox that are declared at import, with a function that returns the engine."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from contextvars import ContextVar
from functools import cache, partial

import pytest
from sqlalchemy import Engine, MetaData, create_engine, func, select
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, sessionmaker

import recipes
from recipes.errors import RecipeError
from recipes.integrations.sqlalchemy import AsyncOutbox, Inbox, Outbox
from recipes.sync import Delivery, Service, Topic
from recipes.testing.plugin import kv_env, kv_service  # noqa: F401
from tests.support.databases import async_url
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.slow


@pytest.fixture
def svc(node, namespace) -> Iterator[Service]:
    service = Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=60)
    yield service
    service.stop()
    service.client.close()


@pytest.fixture
def metadata() -> MetaData:
    return MetaData()


@pytest.fixture
def new_engine(tmp_path, metadata) -> Iterator[Callable[[str], Engine]]:
    """Creates a database with the tables of ``metadata``, as an application factory does."""
    with ExitStack() as stack:

        def create(name: str) -> Engine:
            engine = create_engine(f"sqlite:///{tmp_path / name}.db?timeout=60")
            stack.callback(engine.dispose)
            metadata.create_all(engine)
            return engine

        yield create


def publish(outbox: Outbox, engine: Engine, text: str) -> None:
    with engine.begin() as connection:
        outbox.publish(connection, "events", text)


def stored(svc: Service) -> list[str]:
    return [message.text for message in Topic(svc.client, "events").messages()]


def test_each_run_of_a_factory_relays_its_own_database(new_engine, svc, metadata):
    engines = []
    outbox = Outbox(svc, lambda: engines[-1], metadata=metadata)
    for name in ("first", "second"):
        engines.append(new_engine(name))
        with svc:
            publish(outbox, engines[-1], name)
        assert stored(svc)[-1] == name, "at the latest, the stop has relayed it"
    assert stored(svc) == ["first", "second"]


def test_running_relay_campaigns_for_a_new_database_and_warns(new_engine, svc, metadata, caplog):
    current = ContextVar[Engine]("engine")
    outbox = Outbox(svc, current.get, metadata=metadata)
    elections = []
    current.set(new_engine("first"))
    with svc:
        for name in ("first", "second"):
            # In the first round, this is a new engine for the same database, which must cause no warning.
            current.set(new_engine(name))
            publish(outbox, current.get(), name)
            until(lambda name=name: name in stored(svc))
            keys = [item.key for item in svc.client.range("", prefix=True)]
            elections.append({key for key in keys if key.endswith("/stored")})
    assert len(elections[1] - elections[0]) == 1, "each table has keys of its own"
    (warning,) = [message for message in caplog.messages if "the running relay leaves" in message]
    assert warning.index("first.db") < warning.index("second.db")


def test_relay_gets_the_engine_from_the_context_of_the_start(new_engine, open_shop, svc, metadata):
    current = ContextVar[Engine]("engine")
    Outbox(svc, current.get, metadata=metadata)
    engine = new_engine("shop")
    open_shop(engine).publish_without_wakeup("x")
    token = current.set(engine)
    svc.start()
    current.reset(token)
    until(lambda: stored(svc) == ["x"])


@pytest.mark.parametrize(
    ("without_engine", "cause", "remedy"),
    [(lambda: None, "returned None", "factory"), (lambda: {}["db"], "raised KeyError ('db')", "app.app_context()")],
)
def test_missing_engine_is_a_problem_until_the_function_returns_one(
    new_engine, svc, metadata, without_engine, cause, remedy
):
    engines = []
    outbox = Outbox(svc, lambda: engines[0] if engines else without_engine(), metadata=metadata)
    engine = new_engine("shop")
    with pytest.raises(RecipeError, match=remedy):
        publish(outbox, engine, "refused")
    with svc:
        until(lambda: svc.health().problems)
        (problem,) = svc.health().problems
        assert (problem.kind, cause in problem.cause, remedy in problem.remedy) == ("outbox_relay_failing", True, True)
        engines.append(engine)
        publish(outbox, engine, "x")
        until(lambda: stored(svc) == ["x"] and not svc.health().problems)


def test_unusable_engine_is_refused_by_the_start_and_by_a_publish(new_engine, svc, metadata, sqlite_url):
    in_memory = create_engine("sqlite://")
    Outbox(svc, lambda: in_memory, metadata=metadata)
    with pytest.raises(ValueError, match="SQLite file"):
        svc.start()
    engine = new_engine("shop")
    for function, error, text in [
        (lambda: sqlite_url, TypeError, "create_engine, not str"),
        (lambda: create_async_engine(async_url(sqlite_url)), TypeError, "use AsyncOutbox"),
        (lambda: create_engine(sqlite_url), ValueError, "functools.cache"),
    ]:
        with pytest.raises(error, match=text):
            publish(Outbox(Service("other"), function, metadata=metadata), engine, "x")


def test_function_may_return_the_connection_of_a_test_that_rolls_back(new_engine, svc, metadata):
    outbox = Outbox(svc, lambda: connection, metadata=metadata)
    with new_engine("shop").connect() as connection:
        outbox.publish(connection, "events", "x")
        assert connection.scalar(select(func.count()).select_from(metadata.tables["recipes_outbox"])) == 1


def test_cached_function_may_create_the_engine(new_engine, svc, metadata):
    get_engine = cache(partial(new_engine, "shop"))
    outbox = Outbox(svc, get_engine, metadata=metadata)
    with svc:
        publish(outbox, get_engine(), "x")
        until(lambda: stored(svc) == ["x"])


def test_callables_that_return_no_engine_are_refused_at_import(metadata):
    def dependency() -> Iterator[None]:
        yield

    for function, text in [(sessionmaker(), "not sessionmaker"), (asyncio.sleep, "async"), (dependency, "generator")]:
        with pytest.raises(TypeError, match=text):
            Outbox(Service("shop"), function, metadata=metadata)


def test_outbox_inside_a_factory_is_advised_to_take_a_function(new_engine, metadata):
    svc = Service("shop")
    Outbox(svc, new_engine("shop"), metadata=metadata)
    with pytest.raises(ValueError, match="with a function that returns the engine"):
        Outbox(svc, new_engine("shop"), metadata=metadata)


@pytest.mark.asyncio
async def test_async_outbox_uses_the_engine_that_a_resource_creates(node, namespace, metadata, sqlite_url):
    svc = recipes.Service("shop", endpoints=node.endpoint, namespace=namespace, ttl=60)
    state = {}
    outbox = AsyncOutbox(svc, lambda: state.get("engine"), metadata=metadata)

    @svc.resource
    async def database():
        engine = state["engine"] = create_async_engine(async_url(sqlite_url))
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)
        yield
        await state.pop("engine").dispose()

    async with svc:
        async with state["engine"].begin() as connection:
            await outbox.publish(connection, "events", "x")
        await eventually(recipes.Topic(svc.client, "events").messages)
    await svc.client.close()


@pytest.mark.parametrize("workers", [False, True])
def test_flask_sqlalchemy_factory_runs_twice(kv_service, tmp_path, workers):  # noqa: F811
    flask, flask_sqlalchemy = pytest.importorskip("flask"), pytest.importorskip("flask_sqlalchemy")
    db, svc, apps = flask_sqlalchemy.SQLAlchemy(), Service("shop"), []
    outbox = Outbox(svc, lambda: db.engine, metadata=db.metadata)
    inbox = Inbox(svc, lambda: db.engine, metadata=db.metadata)

    class Sale(db.Model):
        id = db.Column(db.Integer, primary_key=True)

    def order(number: int) -> str:
        outbox.publish(db.session, "orders", str(number))
        db.session.commit()
        return "ordered"

    @svc.around
    def in_context(call):
        with apps[-1].app_context():
            yield

    @svc.subscribe("orders")
    def record(number: str, delivery: Delivery) -> None:
        if inbox.claim(db.session, delivery):
            db.session.add(Sale(id=int(number)))
        db.session.commit()

    harness = kv_service(svc, workers=workers)
    for number in (1, 2):
        app = flask.Flask(__name__)
        app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path / str(number)}.db?timeout=60"
        app.post("/orders/<int:number>")(order)
        db.init_app(app)
        apps.append(app)
        with app.app_context():
            db.create_all()
        # The service starts outside Flask's application context, which only the request has.
        with svc:
            assert app.test_client().post(f"/orders/{number}").text == "ordered"
            harness.run_until_idle()
        with app.app_context():
            assert db.session.scalars(select(Sale.id)).all() == [number]
            db.session.remove()
            db.engine.dispose()


def test_sqlmodel_session_commits_the_event_and_the_claim(kv_service, sqlite_url):  # noqa: F811
    sqlmodel = pytest.importorskip("sqlmodel")
    from sqlalchemy.orm import registry

    class Base(sqlmodel.SQLModel, registry=registry()):
        pass

    class Hero(Base, table=True):
        id: int = sqlmodel.Field(primary_key=True)
        name: str

    svc, get_engine, names = Service("shop"), cache(partial(sqlmodel.create_engine, sqlite_url)), []
    outbox, inbox = Outbox(svc, get_engine, metadata=Base.metadata), Inbox(svc, get_engine, metadata=Base.metadata)

    @svc.subscribe("heroes")
    def greet(hero: dict, delivery: Delivery) -> None:
        with sqlmodel.Session(get_engine()) as session, session.begin():
            if inbox.claim(session, delivery):
                names.append(session.get_one(Hero, hero["id"]).name)

    harness = kv_service(svc)
    Base.metadata.create_all(get_engine())
    with svc:
        with sqlmodel.Session(get_engine()) as session, session.begin():
            hero = Hero(id=1, name="Ada")
            session.add(hero)
            outbox.publish(session, "heroes", hero)
        harness.run_until_idle()
    get_engine().dispose()
    assert names == ["Ada"]


@pytest.mark.parametrize("workers", [False, True])
def test_relay_follows_the_dependency_overrides_of_fastapi(new_engine, kv_service, metadata, workers):  # noqa: F811
    fastapi, testclient = pytest.importorskip("fastapi"), pytest.importorskip("fastapi.testclient")
    svc, seen = recipes.Service("shop"), []
    app = fastapi.FastAPI(lifespan=svc.lifespan)

    def get_engine() -> Engine:
        return production

    outbox = Outbox(svc, lambda: app.dependency_overrides.get(get_engine, get_engine)(), metadata=metadata)
    production, dependency = new_engine("production"), fastapi.Depends(get_engine)

    @app.post("/orders/{name}")
    def order(name: str, engine=dependency) -> None:
        with Session(engine) as session, session.begin():
            outbox.publish(session, "orders", name)

    @svc.subscribe("orders")
    def record(name: str) -> None:
        seen.append(name)

    def override(engine: Engine) -> None:
        app.dependency_overrides[get_engine] = lambda: engine

    harness = kv_service(svc, workers=workers)
    with production.begin() as connection:
        outbox.publish(connection, "orders", "production")
    override(new_engine("first"))
    with testclient.TestClient(app) as web:
        for name in ("first", "second"):
            override(new_engine(name))
            web.post(f"/orders/{name}").raise_for_status()
            harness.run_until_idle()
            assert seen[-1] == name
    assert seen == ["first", "second"]
    with production.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(metadata.tables["recipes_outbox"])) == 1


PRELOADED_FACTORY = """
import os, sys
from sqlalchemy import MetaData, create_engine
from recipes.integrations.sqlalchemy import Outbox
from recipes.sync import Service

url, endpoint, namespace = sys.argv[1:]
svc, metadata = Service("shop", endpoints=endpoint, namespace=namespace), MetaData()
outbox = Outbox(svc, lambda: engine, metadata=metadata)
engine = create_engine(url)
metadata.create_all(engine)
with engine.connect() as connection:
    connection.info["is_inherited"] = True
inherited = engine.pool
if os.fork() == 0:
    with svc, engine.connect() as connection:
        print(connection.info.get("is_inherited", False), inherited.checkedin(), flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.processes
def test_forked_worker_gets_a_new_pool_although_its_parent_never_called_the_function(sqlite_url, node, namespace):
    command = [sys.executable, "-c", PRELOADED_FACTORY, sqlite_url, node.endpoint, namespace]
    assert subprocess.check_output(command, text=True).split() == ["False", "1"]
