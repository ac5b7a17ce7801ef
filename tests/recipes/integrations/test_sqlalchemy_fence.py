"""The fence orders the transactions of a lock's holders. Django's fence is tested with Django's locks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

import pytest
from sqlalchemy import Engine, MetaData, NullPool, create_engine, event, inspect, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import recipes
from recipes import AcquireTimeoutError, SessionLostError, sync
from recipes.client.lease_clock import now
from recipes.errors import http_status
from recipes.integrations._fence import store_tokens
from recipes.integrations._outbox.tables import MissingTableError
from recipes.integrations.sqlalchemy import AsyncFence, Fence
from tests.support.databases import MariaDB, PostgreSQL, async_url
from tests.support.waiting import SECONDS_MAX, until

metadata = MetaData()
fence = Fence(metadata)

SERVERS = [pytest.param(kind, marks=[pytest.mark.slow, pytest.mark.processes]) for kind in (PostgreSQL, MariaDB)]


@pytest.fixture(scope="module", params=[pytest.param(None, id="SQLite"), *SERVERS])
def url(request, tmp_path_factory) -> Iterator[str]:
    if request.param is None:
        yield f"sqlite:///{tmp_path_factory.mktemp('fence')}/db"
    else:
        with request.param() as server:
            yield server.create_database()


@pytest.fixture
def engine(url) -> Engine:
    engine = create_engine(url, poolclass=NullPool)
    metadata.drop_all(engine)
    metadata.create_all(engine)
    return engine


@pytest.fixture
def client(node, namespace) -> Iterator[sync.Client]:
    with sync.Client(node.endpoint, namespace=namespace, timeout=SECONDS_MAX) as client:
        yield client


def tokens(engine: Engine) -> list[int]:
    with engine.connect() as db:
        return sorted(db.scalars(text("SELECT token FROM recipes_fence")))


def test_each_name_has_one_row_with_its_newest_token(client, engine):
    sessions = scoped_session(sessionmaker(engine))
    blocks = [
        sync.MultiLock(client, ["a", "b"]),
        sync.Lock(client, "a"),
        sync.RWLock(client, "c").write_lock(),
        sync.Election(client, "d").lead(),
        sync.MultiLock(client, ["b"]),
    ]
    newest = []
    for block in blocks:
        with block as held, sessions.begin():
            fence(sessions, held)
            newest.append(one := held["b"] if isinstance(held, sync.HeldLocks) else held)
            fence(sessions, one)
    assert tokens(engine) == [held.fencing_token for held in newest[1:]]


def test_earlier_token_is_rejected_although_its_holder_has_not_noticed(client, engine):
    with sync.Lock(client, "a") as held:
        with engine.begin() as db:
            fence(db, held)
            db.execute(text("UPDATE recipes_fence SET token = token + 1"))
        with engine.begin() as db, pytest.raises(SessionLostError, match="later holder of 'a'"):
            fence(db, held)
    assert tokens(engine) == [held.fencing_token + 1]


def test_lost_lock_is_rejected_before_a_successor_has_written(client, engine):
    with sync.Lock(client, "a", on_lost="event") as held:
        client.delete(held.key)
        assert held.lost.wait(SECONDS_MAX)
        with engine.begin() as db, pytest.raises(SessionLostError, match="no longer held"):
            fence(db, held)
    assert tokens(engine) == []


def test_next_holder_reads_after_a_commit_that_outlasts_the_lock(client, engine):
    def read() -> int:
        with sync.Lock(client, "a") as held, engine.begin() as db:
            fence(db, held)
            return db.scalar(text("SELECT n FROM counter"))

    with engine.begin() as db:
        db.execute(text("CREATE TABLE counter AS SELECT 0 AS n"))
    lock = sync.Lock(client, "a")
    with ThreadPoolExecutor() as pool, engine.begin() as db:
        with lock as held:
            fence(db, held)
            db.execute(text("UPDATE counter SET n = :n"), {"n": db.scalar(text("SELECT n FROM counter")) + 1})
        reading = pool.submit(read)
        until(lock.holder)
    assert reading.result() == 1


@pytest.mark.asyncio
async def test_async_fence_takes_a_session_or_a_connection(node, namespace, engine, url):
    async_fence, async_engine = AsyncFence(metadata), create_async_engine(async_url(url), poolclass=NullPool)
    async with recipes.Client(node.endpoint, namespace=namespace, timeout=SECONDS_MAX) as kv:
        for transaction in (AsyncSession(async_engine), async_engine.connect()):
            async with recipes.Lock(kv, "a") as held, transaction, transaction.begin():
                await async_fence(transaction, held)
                with pytest.raises(TypeError, match="use AsyncFence"):
                    fence(transaction, held)
                with pytest.raises(TypeError, match="use Fence"):
                    await async_fence(Session(), held)
            assert tokens(engine) == [held.fencing_token]


LOCK_TIMEOUTS = {
    "sqlite": "PRAGMA busy_timeout = 1",
    "postgresql": "SET lock_timeout = '1ms'",
    "mariadb": "SET innodb_lock_wait_timeout = 0",
}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.asyncio
async def test_lock_timeout_of_the_database_is_a_busy_lock(node, namespace, engine, url, is_async):
    def try_fence(db, held) -> None:
        db.execute(text(LOCK_TIMEOUTS[engine.name]))
        fence(db, held)

    async with recipes.Client(node.endpoint, namespace=namespace, timeout=SECONDS_MAX) as kv:
        with engine.begin() as earlier:
            async with recipes.Lock(kv, "a") as held:
                fence(earlier, held)
            with pytest.raises(AcquireTimeoutError, match=r"fence of 'a'.*lock timeout") as raised:
                async with recipes.Lock(kv, "a") as later:
                    if is_async:
                        async with create_async_engine(async_url(url), poolclass=NullPool).begin() as db:
                            await db.run_sync(try_fence, later)
                    else:
                        with engine.begin() as db:
                            try_fence(db, later)
    assert (http_status(raised.value), isinstance(raised.value.__cause__, DBAPIError)) == (409, True)
    assert tokens(engine) == [held.fencing_token]


def test_other_error_with_the_number_of_sqlite_busy_is_no_lock_timeout(client):
    def store(row: str, token: int) -> bool:
        raise OSError(5, "Input/output error")

    with sync.Lock(client, "a") as held, pytest.raises(OSError, match="Input/output error"):
        store_tokens(held, "fences", store)


def test_what_cannot_be_fenced_is_refused(client, engine):
    for shared in (sync.RWLock(client, "a").read_lock(), sync.Semaphore(client, "b", 2)):
        with shared as held, engine.begin() as db, pytest.raises(TypeError, match="exclusive lock"):
            fence(db, held)
    with sync.Lock(client, "c") as held:
        autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
        with autocommit.connect() as db, pytest.raises(RuntimeError, match="needs a transaction"):
            fence(db, held)
        with pytest.raises(MissingTableError, match="create_all"), engine.begin() as db:
            Fence(MetaData(), table="missing")(db, held)


on_sqlite = pytest.mark.parametrize("url", [pytest.param(None, id="SQLite")], indirect=True)


@on_sqlite
def test_lock_that_is_lost_while_the_fence_waits_for_its_row_is_rejected(client, engine):
    def lose(*_) -> None:
        client.delete(held.key)
        assert held.lost.wait(SECONDS_MAX)

    with sync.Lock(client, "a", on_lost="event") as held, engine.connect() as db:
        event.listen(db, "after_execute", lose)
        with pytest.raises(SessionLostError, match="no longer held"):
            fence(db, held)


@on_sqlite
def test_lost_lock_is_rejected_without_a_statement(client, engine):
    statements = []
    with sync.Lock(client, "a", on_lost="event") as held, engine.connect() as db:
        client.delete(held.key)
        assert held.lost.wait(SECONDS_MAX)
        event.listen(db, "before_execute", lambda _db, statement, *_: statements.append(statement))
        with pytest.raises(SessionLostError):
            fence(db, held)
    assert statements == []


@on_sqlite
def test_table_requires_a_token_and_a_wrong_table_is_not_reported_as_missing(client, engine):
    assert not any(column["nullable"] for column in inspect(engine).get_columns("recipes_fence"))
    with sync.Lock(client, "a") as held, engine.connect() as db:
        db.execute(text("ALTER TABLE recipes_fence RENAME COLUMN token TO other"))
        with pytest.raises(DBAPIError, match="token"):
            fence(db, held)


@on_sqlite
@pytest.mark.asyncio
async def test_async_fence_takes_a_scoped_session(node, namespace, engine, url):
    async_engine = create_async_engine(async_url(url), poolclass=NullPool)
    sessions = async_scoped_session(async_sessionmaker(async_engine), asyncio.current_task)
    kv = recipes.Client(node.endpoint, namespace=namespace, timeout=SECONDS_MAX)
    async with kv, recipes.Lock(kv, "a") as held, sessions.begin():
        await AsyncFence(metadata)(sessions, held)
    await sessions.remove()
    assert tokens(engine) == [held.fencing_token]


on_postgresql = pytest.mark.parametrize("url", SERVERS[:1], indirect=True)

LIMIT_IDLE_TIME = text("SELECT pg_backend_pid(), set_config('idle_in_transaction_session_timeout', '1ms', true)")


def wait_for_idle_timeout(engine: Engine, pid: int) -> None:
    """Block, as a frozen process would, until PostgreSQL has ended a connection."""

    def has_ended() -> bool:
        with engine.connect() as db:
            return not db.scalar(text("SELECT count(*) FROM pg_stat_activity WHERE pid = :pid"), {"pid": pid})

    until(has_ended)


@on_postgresql
@pytest.mark.parametrize("statement", ["SELECT 1", "DELETE FROM recipes_fence", None], ids=["read", "write", "commit"])
def test_lost_holder_gets_session_lost_error_after_the_databases_idle_timeout(client, engine, statement):
    with pytest.raises(SessionLostError), sync.Lock(client, "a") as held, engine.begin() as db:
        fence(db, held)
        wait_for_idle_timeout(engine, db.scalar(LIMIT_IDLE_TIME))
        client.delete(held.key)
        assert held.lost.wait(SECONDS_MAX)
        if statement is not None:
            db.execute(text(statement))
    assert tokens(engine) == []


@on_postgresql
def test_holder_that_still_has_its_lock_gets_the_databases_error(client, engine):
    with pytest.raises(DBAPIError), sync.Lock(client, "a"), engine.begin() as db:
        wait_for_idle_timeout(engine, db.scalar(LIMIT_IDLE_TIME))
        db.execute(text("SELECT 1"))


@on_postgresql
@pytest.mark.skipif(
    version("sqlalchemy").startswith("2.0."),
    reason="this version of SQLAlchemy does not recognise that asyncpg has lost its connection",
)
@pytest.mark.parametrize("step", ["wait", "commit"])
@pytest.mark.asyncio
async def test_lost_async_holder_gets_session_lost_error_after_the_databases_idle_timeout(
    node, namespace, engine, url, monkeypatch, step
):
    async_engine = create_async_engine(async_url(url))
    async with recipes.Client(node.endpoint, namespace=namespace, timeout=SECONDS_MAX) as kv:
        with pytest.raises(SessionLostError):
            async with recipes.Lock(kv, "a", ttl=600) as held, async_sessionmaker(async_engine).begin() as db:
                await AsyncFence(metadata)(db, held)
                wait_for_idle_timeout(engine, await db.scalar(LIMIT_IDLE_TIME))
                with monkeypatch.context() as patch:
                    patch.setattr("recipes.client.session.now", lambda: now() + 600)
                    assert held.lost.is_set()
                if step == "wait":
                    await asyncio.sleep(SECONDS_MAX)
                    pytest.fail("the holder was not cancelled")
    # The pool must not hand out the connection that the database has ended.
    async with async_engine.connect() as db:
        assert await db.scalar(text("SELECT count(*) FROM recipes_fence")) == 0
    await async_engine.dispose()
