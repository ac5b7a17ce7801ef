"""What the hooks ask a database and its driver, and that the application does not notice it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, nullcontext

import pytest
from sqlalchemy import Connection, Engine, NullPool, StaticPool, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

import recipes
from recipes import SessionLostError, sync
from recipes.locks.sql import database
from recipes.locks.sql.statement import Statement
from tests.support.databases import MariaDB, PostgreSQL, async_url
from tests.support.waiting import SECONDS_MAX


class Catalog:
    """Stands for a connection, and its cursor, to a database whose only writing function is ``save``."""

    def __init__(self) -> None:
        self.questions: list[list[str]] = []

    def may_write(self, sql: str, vendor: str = "postgresql", other: Catalog | None = None) -> bool:
        return database.may_write(Statement(sql, vendor), vendor, self, self, lambda: nullcontext(other or self))

    def cursor(self) -> Catalog:
        return self

    def execute(self, query: str) -> None:
        self.questions.append(re.findall(r"'(\w+)'", query.rpartition(" IN ")[2]))

    def fetchall(self) -> list[tuple[str]]:
        return [(name,) for name in self.questions[-1] if name == "save"]

    def close(self) -> None:
        pass


@pytest.fixture(autouse=True)
def catalog(monkeypatch: pytest.MonkeyPatch) -> Catalog:
    monkeypatch.setattr(database, "_can_write", {})
    return Catalog()


@pytest.mark.parametrize("vendor", ["postgresql", "mysql", "mariadb"])
def test_database_is_asked_once_whether_a_function_writes(catalog: Catalog, vendor: str) -> None:
    statements = ["SELECT twice(1)", "SELECT twice(1), Save(2)", "SELECT save(3)", "SELECT twice(4)"]
    assert [catalog.may_write(sql, vendor) for sql in statements] == [False, True, True, False]
    assert catalog.questions == [["twice"], ["save"]]


@pytest.mark.parametrize(
    ("sql", "vendor", "may_write"),
    [("UPDATE a SET n = twice(n)", "mysql", True), ("SELECT 1", "mysql", False), ("SELECT save(1)", "sqlite", False)],
)
def test_database_is_not_asked_if_the_text_suffices(catalog: Catalog, sql: str, vendor: str, may_write: bool) -> None:
    assert (catalog.may_write(sql, vendor), catalog.questions) == (may_write, [])


def test_answers_about_functions_are_forgotten_when_the_cache_is_full(catalog: Catalog, monkeypatch) -> None:
    monkeypatch.setattr(database, "FUNCTIONS_MAX", 2)
    for name in "abaca":
        catalog.may_write(f"SELECT {name}()")
    assert catalog.questions == [["a"], ["b"], ["c"], ["a"]]


@pytest.mark.parametrize(
    ("sql", "vendor", "is_own"),
    [
        ("SELECT f()", "postgresql", True),
        ("SET LOCAL a = 1; SELECT f()", "postgresql", True),
        ("SET TRANSACTION READ ONLY; SELECT f(isolation) FROM a", "postgresql", True),
        ("SET LOCAL a = 1; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; SELECT f()", "postgresql", False),
        ("BEGIN READ WRITE; SELECT f()", "postgresql", False),
        ("ROLLBACK TO one; SELECT f()", "postgresql", False),
        ("SELECT count(*) FROM a WHERE (n = 1);", "mysql", True),
        ("SELECT n, FOUND_ROWS() FROM a", "mysql", False),
        ("SELECT f()", "mysql", False),
        ("SELECT f() FROM DUAL", "mysql", False),
        ("SET @n = (SELECT f(n) FROM a)", "mysql", False),
    ],
)
def test_second_connection_is_opened_only_for_a_statement_that_could_notice(catalog, sql, vendor, is_own) -> None:
    catalog.may_write(sql, vendor, other := Catalog())
    assert (len(catalog.questions), len(other.questions)) == (is_own, not is_own)


def test_applications_connection_is_asked_if_no_other_can_be_opened(catalog: Catalog) -> None:
    def refuse() -> None:
        raise OSError("too many connections")

    assert not database.may_write(Statement("SELECT twice(1)", "mysql"), "mysql", catalog, catalog, refuse)
    assert catalog.questions == [["twice"]]


SERVERS = [pytest.param(kind, marks=[pytest.mark.slow, pytest.mark.processes]) for kind in (PostgreSQL, MariaDB)]

on_mariadb = pytest.mark.parametrize("url", SERVERS[1:], indirect=True)


@pytest.fixture(scope="module", params=[pytest.param(None, id="SQLite"), *SERVERS])
def url(request, tmp_path_factory) -> Iterator[str]:
    if request.param is None:
        yield f"sqlite:///{tmp_path_factory.mktemp('database')}/db"
    else:
        with request.param() as server:
            yield server.create_database()


@pytest.fixture
def engine(url) -> Engine:
    engine = create_engine(url, poolclass=NullPool)
    with engine.begin() as db:
        db.execute(text("DROP TABLE IF EXISTS entry"))
        db.execute(text("CREATE TABLE entry (n int)"))
    return engine


@pytest.fixture
def lock(node, namespace) -> Iterator[sync.Lock]:
    with sync.Client(node.endpoint, namespace=namespace, timeout=SECONDS_MAX) as client:
        yield sync.Lock(client, "a", ttl=600)


def count(db: Connection) -> int:
    return db.scalar(text("SELECT count(*) FROM entry"))


def add_entry(db: Connection) -> None:
    db.execute(text("INSERT INTO entry VALUES (:n) RETURNING n"), {"n": count(db)}).all()


COMMITS = {
    "text": lambda db: db.execute(text("COMMIT")),
    "driver": lambda db: db.connection.commit(),
}

AFTERWARDS = {"nothing": lambda db: None, "read": count}


@pytest.mark.parametrize("afterwards", AFTERWARDS)
@pytest.mark.parametrize("commit", COMMITS)
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.asyncio
async def test_update_that_is_committed_without_sqlalchemy_is_not_refused(
    node, namespace, engine, url, is_async, commit, afterwards
):
    def work(db: Connection) -> None:
        add_entry(db)
        COMMITS[commit](db)
        AFTERWARDS[afterwards](db)

    async with recipes.Client(node.endpoint, namespace=namespace, timeout=SECONDS_MAX) as kv:
        if is_async:
            async with create_async_engine(async_url(url), poolclass=NullPool).connect() as db, recipes.Lock(kv, "a"):
                await db.run_sync(work)
        else:
            with engine.connect() as db:
                async with recipes.Lock(kv, "a"):
                    work(db)
    with engine.connect() as db:
        assert count(db) == 1


@pytest.mark.parametrize("commit", COMMITS)
def test_update_after_such_a_commit_is_refused(lock, engine, commit):
    with engine.connect() as db, pytest.raises(RuntimeError, match="ended before the commit"), lock:
        add_entry(db)
        COMMITS[commit](db)
        add_entry(db)


@pytest.mark.asyncio
async def test_uncommitted_update_that_returns_rows_is_refused_with_an_async_driver(node, namespace, engine, url):
    kv = recipes.Client(node.endpoint, namespace=namespace, timeout=SECONDS_MAX)
    async with kv, create_async_engine(async_url(url), poolclass=NullPool).connect() as db:
        with pytest.raises(RuntimeError, match="ended before the commit"):
            async with recipes.Lock(kv, "a"):
                await db.run_sync(add_entry)


@on_mariadb
@pytest.mark.parametrize("column", ["added", "n"], ids=["succeeds", "fails"])
def test_update_that_is_committed_implicitly_is_not_refused(lock, engine, column):
    with engine.connect() as db, lock:
        db.execute(text("INSERT INTO entry VALUES (:n)"), {"n": count(db)})
        with pytest.raises(DBAPIError) if column == "n" else nullcontext():
            db.execute(text(f"ALTER TABLE entry ADD {column} int"))
    with engine.connect() as db:
        assert count(db) == 1


@on_mariadb
def test_lost_block_gets_the_results_that_describe_its_previous_statement(lock, engine):
    with engine.connect() as db, pytest.raises(SessionLostError, match="no longer held"), lock as held:
        held.session.close()
        db.execute(text("SELECT SQL_CALC_FOUND_ROWS seq FROM seq_1_to_25 LIMIT 5"))
        total = db.scalar(text("SELECT greatest(FOUND_ROWS(), 0)"))
        db.execute(text("SELECT 1 / 0"))
        warnings = db.scalar(text("SELECT abs(@@warning_count)"))
    assert (total, warnings) == (25, 1)


@on_mariadb
def test_lost_block_does_not_close_the_only_connection_of_a_creator(lock, engine):
    with closing(engine.raw_connection()) as only:
        shared = create_engine("mariadb+pymysql://", creator=lambda: only.dbapi_connection, poolclass=StaticPool)
        with shared.connect() as db, pytest.raises(SessionLostError, match="no longer held"), lock as held:
            held.session.close()
            db.execute(text("SELECT abs(-1)"))
        assert only.dbapi_connection.open


@on_mariadb
@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.asyncio
async def test_error_after_an_update_that_returns_rows_is_no_commit(node, namespace, engine, url, is_async, commits):
    def work(db: Connection) -> None:
        add_entry(db)
        with pytest.raises(DBAPIError):
            db.execute(text("SELECT missing"))
        if commits:
            db.connection.commit()

    async with recipes.Client(node.endpoint, namespace=namespace, timeout=SECONDS_MAX) as kv:
        with nullcontext() if commits else pytest.raises(RuntimeError, match="ended before the commit"):
            if is_async:
                async_engine = create_async_engine(async_url(url), poolclass=NullPool)
                async with async_engine.connect() as db, recipes.Lock(kv, "a"):
                    await db.run_sync(work)
            else:
                with engine.connect() as db:
                    async with recipes.Lock(kv, "a"):
                        work(db)


@pytest.mark.parametrize("url", SERVERS[:1], indirect=True)
def test_read_in_a_text_that_commits_is_tracked(lock, engine):
    with engine.connect() as db, pytest.raises(RuntimeError, match="ended before the commit"), lock:
        db.execute(text("SELECT count(*) FROM entry; COMMIT"))
        db.execute(text("INSERT INTO entry VALUES (1)"))
