"""A lost block cannot write through SQLAlchemy, and an update must commit inside its lock."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, nullcontext, suppress
from unittest.mock import patch

import pytest
import pytest_asyncio
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import Connection, Engine, NullPool, create_engine, event, select, text
from sqlalchemy.exc import NoResultFound
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import recipes
from recipes import SessionLostError, sync
from recipes.locks.transactions import sqlalchemy_hooks
from tests.support.databases import async_url
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.one_server_suffices

NAME = "locks/ada"


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"

    name: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]
    seen: Mapped[str | None]


class Entry(Base):
    """SQLite generates its key, so a flush sends one statement for each new entry."""

    __tablename__ = "entry"

    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def engine(tmp_path) -> Engine:
    """A database with one account. It begins its transactions explicitly, which SQLite's savepoints need."""
    engine = create_engine(f"sqlite:///{tmp_path}/bank.db", poolclass=NullPool)
    event.listen(engine, "connect", lambda driver, _: driver.execute("PRAGMA synchronous = OFF"))
    event.listen(engine, "savepoint", lambda db, _: db.connection.in_transaction or db.connection.execute("BEGIN"))
    Base.metadata.create_all(engine)
    with engine.begin() as db:
        db.execute(text("INSERT INTO account VALUES ('ada', 0, NULL)"))
        db.execute(text("CREATE TABLE log (line text)"))
    return engine


@pytest_asyncio.fixture
async def sessions(engine) -> AsyncIterator[async_sessionmaker]:
    async_engine = create_async_engine(async_url(str(engine.url)), poolclass=NullPool)
    yield async_sessionmaker(async_engine)
    await async_engine.dispose()


@pytest.fixture
def svc(endpoint, namespace) -> Iterator[sync.Service]:
    service = sync.Service("bank", endpoints=endpoint, namespace=namespace, ttl=60)
    yield service
    service.client.close()


def read(db) -> int:
    return db.scalar(text("SELECT balance FROM account"))


def add_one(db) -> None:
    db.execute(text("UPDATE account SET balance = :new"), {"new": read(db) + 1})


def add_one_unflushed(session: Session) -> None:
    session.get_one(Account, "ada").balance += 1


def deposit(engine: Engine) -> None:
    with engine.begin() as db:
        add_one(db)


def balance(engine: Engine) -> int:
    with engine.connect() as db:
        return read(db)


def lose(svc: sync.Service, held) -> None:
    svc.client.delete(held.key)
    assert held.lost.wait(SECONDS_MAX)


BLOCKS = {
    "svc.lock": lambda svc: svc.lock(NAME),
    "Lock": lambda svc: sync.Lock(svc.client, NAME),
    "acquired": lambda svc: sync.Lock(svc.client, NAME).acquire(),
    "read lock": lambda svc: sync.RWLock(svc.client, NAME).read_lock(),
    "leadership": lambda svc: sync.Election(svc.client, NAME).lead(),
}


@pytest.mark.parametrize("form", BLOCKS)
def test_lost_block_can_read_but_not_write(svc, engine, form):
    with pytest.raises(SessionLostError, match="cannot write"), BLOCKS[form](svc) as held:
        lose(svc, held)
        seen = balance(engine)
        deposit(engine.execution_options(isolation_level="AUTOCOMMIT"))
    deposit(engine)
    assert (seen, balance(engine)) == (0, 1)


def test_refused_commit_leaves_nothing_for_the_connections_next_commit(svc, engine):
    with engine.connect() as db:
        with pytest.raises(SessionLostError, match="cannot write"), svc.lock(NAME) as held:
            add_one(db)
            lose(svc, held)
            db.commit()
        db.rollback()
        with db.begin():
            assert read(db) == 0


@pytest.mark.parametrize(("error", "stored"), [(ValueError, 1), (NoResultFound, 0)])
def test_lost_block_can_record_a_failure_but_cannot_create_a_missing_row(svc, engine, error, stored):
    with pytest.raises(SessionLostError), svc.lock(NAME) as held:
        lose(svc, held)
        try:
            raise error
        except error:
            deposit(engine)
    assert balance(engine) == stored


def test_lost_block_inside_an_except_clause_cannot_write(svc, engine):
    try:
        raise ValueError
    except ValueError:
        with pytest.raises(SessionLostError, match="cannot write"), svc.lock(NAME) as held:
            lose(svc, held)
            deposit(engine)


def test_code_that_has_opted_out_or_released_its_lock_can_write(svc, engine):
    with sync.Lock(svc.client, NAME, on_lost="event") as held:
        lose(svc, held)
        deposit(engine)
    with suppress(SessionLostError), svc.lock(NAME, limit=2) as held:
        lose(svc, held)
        deposit(engine)
    with sync.Election(svc.client, "elections/a").lead() as leadership:
        leadership.resign()
        deposit(engine)
    assert balance(engine) == 3


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_is_not_under_its_parents_lost_lock(svc, engine):
    with pytest.raises(SessionLostError), svc.lock(NAME) as held:
        lose(svc, held)
        if not (child := os.fork()):
            try:
                deposit(engine)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
    assert balance(engine) == 1


def test_deposed_plain_leader_cannot_write_but_other_threads_can(svc, engine):
    outcomes, is_deposed, may_write = [], threading.Event(), threading.Event()

    @svc.leader("teller")
    def teller(leadership: sync.Leadership) -> None:
        if not is_deposed.is_set():
            lose(svc, leadership)
            is_deposed.set()
            may_write.wait(SECONDS_MAX)
            with pytest.raises(SessionLostError, match="cannot write"):
                deposit(engine)
            outcomes.append("refused")

    with svc:
        assert is_deposed.wait(SECONDS_MAX)
        deposit(engine)
        may_write.set()
    assert (outcomes, balance(engine)) == (["refused"], 1)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_block_open", [False, True])
async def test_thread_that_a_lost_block_has_abandoned_cannot_write(kv, engine, is_block_open):
    has_read, may_write, outcomes = threading.Event(), threading.Event(), []

    def work() -> None:
        balance(engine)
        has_read.set()
        may_write.wait(SECONDS_MAX)
        try:
            deposit(engine)
            outcomes.append("wrote")
        except SessionLostError:
            outcomes.append("refused")

    async def break_lock(key: str) -> None:
        await eventually(has_read.is_set)
        await kv.delete(key)

    with pytest.raises(SessionLostError):
        async with recipes.Lock(kv, NAME) as held:
            breaking = asyncio.create_task(break_lock(held.key))
            try:
                await asyncio.to_thread(work)
            finally:
                if is_block_open:
                    may_write.set()
                    await eventually(lambda: outcomes)
    await asyncio.to_thread(deposit, engine)
    may_write.set()
    await breaking
    await eventually(lambda: outcomes)
    assert (outcomes, balance(engine)) == (["refused"], 1)


@pytest.mark.asyncio
async def test_cancelled_block_can_record_its_failure_in_each_way(kv, engine, sessions):
    with pytest.raises(SessionLostError):
        async with recipes.Lock(kv, NAME) as held:
            try:
                await asyncio.to_thread(balance, engine)
                await kv.delete(held.key)
                await asyncio.Event().wait()
            finally:
                await asyncio.to_thread(deposit, engine)
                async with sessions.begin() as session:
                    await session.run_sync(add_one_unflushed)
                async with sessions() as session:
                    await session.run_sync(add_one)
                    await session.commit()
    assert balance(engine) == 3


@pytest.mark.asyncio
@pytest.mark.parametrize("change", [add_one, add_one_unflushed])
async def test_async_holder_that_has_not_noticed_its_loss_cannot_commit(kv, engine, sessions, change):
    with pytest.raises(SessionLostError):
        async with recipes.Lock(kv, NAME) as held, sessions.begin() as session:
            await session.run_sync(change)
            # As after a freeze, the lock is lost, but no callback has run yet.
            held._contender.deleted = True
    await eventually(lambda: not session.in_transaction())
    assert balance(engine) == 0


@pytest.mark.asyncio
async def test_async_holder_is_cancelled_at_its_refused_write_and_not_while_it_records_that(kv, engine, sessions):
    with pytest.raises(SessionLostError):
        async with recipes.Lock(kv, NAME) as held:
            try:
                async with sessions() as session:
                    await session.connection()
                    held._contender.deleted = True
                    await session.execute(text("UPDATE account SET balance = 100"))
            except asyncio.CancelledError:
                async with sessions.begin() as session:
                    await session.run_sync(add_one)
                raise
    assert balance(engine) == 1


@pytest.mark.asyncio
async def test_task_that_outlives_a_lost_block_can_write(kv, engine):
    may_write = asyncio.Event()

    async def work() -> None:
        balance(engine)
        await may_write.wait()
        deposit(engine)
        await asyncio.to_thread(deposit, engine)

    with pytest.raises(SessionLostError):
        async with recipes.Lock(kv, NAME) as held:
            task = asyncio.create_task(work())
            await kv.delete(held.key)
            await asyncio.Event().wait()
    may_write.set()
    await task
    assert balance(engine) == 2


def add_one_in_savepoint(session: Session) -> None:
    with session.begin_nested():
        add_one(session)


def add_one_and_roll_back_a_later_savepoint(session: Session) -> None:
    add_one(session)
    with suppress(ValueError), session.begin_nested():
        read(session)
        raise ValueError


def delete_unflushed(session: Session) -> None:
    session.delete(session.get_one(Account, "ada"))


@pytest.mark.parametrize(
    "change",
    [add_one, add_one_unflushed, add_one_in_savepoint, add_one_and_roll_back_a_later_savepoint, delete_unflushed],
)
def test_update_that_outlives_its_lock_raises_and_the_remedy_works(svc, engine, change):
    remedy = r"table account.*with svc.lock\(name\), session.begin\(\):"
    with Session(engine) as session:
        with pytest.raises(RuntimeError, match=remedy), session.begin(), svc.lock(NAME):
            change(session)
        assert balance(engine) == 0
        with svc.lock(NAME, timeout=0), session.begin():
            change(session)
    assert balance(engine) != 0


def roll_back_a_savepoint(session: Session) -> None:
    with suppress(ValueError), session.begin_nested():
        add_one(session)
        raise ValueError


def assign_the_same_value(session: Session) -> None:
    account = session.get_one(Account, "ada")
    account.balance = account.balance


HARMLESS = {
    "read": read,
    "same value": assign_the_same_value,
    "savepoint": roll_back_a_savepoint,
    "rollback": lambda db: (add_one(db), db.rollback()),
    "other table": lambda db: (read(db), db.execute(text("INSERT INTO log VALUES ('read')"))),
    "no read": lambda db: db.execute(text("UPDATE account SET balance = balance + 1")),
    "for update": lambda db: (db.execute(text('SELECT 1 AS "for update"')), add_one(db)),
    "option": lambda db: (db.execute(select(Account), execution_options={"commit_after_lock": True}), add_one(db)),
}


@pytest.mark.parametrize("use", HARMLESS)
def test_transaction_with_nothing_to_protect_may_outlive_the_lock(svc, engine, use):
    with Session(engine) as session, svc.lock(NAME) as held:
        HARMLESS[use](session)
    assert held.lost.is_set()


@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("own_change", [{}, {"balance": 5}, {"seen": "later"}])
def test_block_answers_only_for_changes_after_its_read(svc, engine, is_flushed, own_change):
    expected = pytest.raises(RuntimeError, match="ended before") if own_change else nullcontext()
    with Session(engine, autoflush=False) as session:
        account = session.get_one(Account, "ada")
        account.seen = "now"
        session.add(Account(name="bob", balance=0))
        with expected, svc.lock(NAME):
            read(session)
            for name, value in own_change.items():
                setattr(account, name, value)
            if is_flushed:
                session.flush()


def test_change_after_a_flush_of_earlier_changes_must_commit(svc, engine):
    with Session(engine, autoflush=False) as session:
        account = session.get_one(Account, "ada")
        account.seen = "now"
        with pytest.raises(RuntimeError, match="ended before"), svc.lock(NAME):
            read(session)
            session.flush()
            account.balance += 1
            session.flush()


@pytest.mark.parametrize("table_read", [Entry, Account])
@pytest.mark.parametrize("is_added_before_read", [False, True])
def test_flush_does_not_scan_the_session_for_each_statement(svc, engine, table_read, is_added_before_read):
    def scans(count: int) -> int:
        with Session(engine, autoflush=False) as session, svc.lock(NAME), session.begin():
            session.add(Entry() if table_read is Entry else Account(name=f"user {count}", balance=0))
            session.add_all(Entry() for _ in range(count if is_added_before_read else 0))
            session.execute(select(table_read))
            session.add_all(Entry() for _ in range(0 if is_added_before_read else count))
            with patch.object(sqlalchemy_hooks, "_unflushed", wraps=sqlalchemy_hooks._unflushed) as scan:
                session.flush()
        return scan.call_count

    assert scans(20) == scans(2)


def test_block_does_not_answer_for_what_its_query_flushes(svc, engine):
    with Session(engine) as session:
        session.get_one(Account, "ada").seen = "now"
        with svc.lock(NAME):
            balance(engine)
            assert session.scalar(select(Account.seen)) == "now"


@pytest.mark.parametrize("options", [{"commit_after_lock": True}, {"isolation_level": "AUTOCOMMIT"}])
def test_engine_can_allow_an_update_without_a_commit_in_the_lock(svc, engine, options):
    with engine.execution_options(**options).begin() as db, svc.lock(NAME):
        add_one(db)
    assert balance(engine) == 1


def test_only_the_end_of_an_exclusive_lock_needs_the_commit(svc, engine):
    for outer in (svc.lock(NAME), (reentrant := sync.Lock(svc.client, NAME, reentrant=True))):
        with outer, engine.begin() as db, reentrant if outer is reentrant else svc.lock(NAME):
            add_one(db)
    for shared in (BLOCKS["read lock"](svc), BLOCKS["leadership"](svc), svc.lock(NAME, limit=2)):
        with engine.begin() as db, shared:
            add_one(db)
    assert balance(engine) == 5


def test_blocks_own_exception_is_not_replaced(svc, engine):
    with pytest.raises(KeyError), engine.begin() as db, svc.lock(NAME):
        add_one(db)
        raise KeyError


def test_commit_of_another_session_does_not_count(svc, engine):
    with pytest.raises(RuntimeError, match="ended before"), engine.begin() as db, svc.lock(NAME):
        add_one(db)
        Session(engine).commit()


@pytest.mark.parametrize("mode", ["rollback_only", "create_savepoint"])
def test_suite_that_wraps_each_test_in_a_transaction_passes(svc, engine, mode):
    with engine.connect() as db, Session(db, join_transaction_mode=mode) as session:
        db.begin()
        db.begin_nested()
        with svc.lock(NAME), db.begin_nested():
            add_one(db)
        read(session)
        with svc.lock(NAME), Session(db, join_transaction_mode=mode) as inner, inner.begin():
            add_one_unflushed(inner)
        with svc.lock(NAME):
            add_one(session)
            session.commit()
        assert read(db) == 3


@pytest.mark.asyncio
async def test_async_block_answers_for_the_work_that_it_has_awaited(kv, engine, sessions):
    async with sessions() as session:
        with pytest.raises(RuntimeError, match="ended before"):
            async with recipes.Lock(kv, NAME):
                await asyncio.gather(session.run_sync(add_one))
    with Session(engine) as session, pytest.raises(RuntimeError, match="ended before"):
        async with recipes.Lock(kv, NAME):
            await asyncio.to_thread(add_one_unflushed, session)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_on_thread", [False, True])
async def test_transaction_of_background_work_may_outlive_the_lock(kv, engine, is_on_thread):
    has_written, may_commit = threading.Event(), threading.Event()

    def on_thread() -> None:
        with engine.begin() as db:
            add_one(db)
            has_written.set()
            may_commit.wait(SECONDS_MAX)

    async def in_task() -> None:
        with engine.begin() as db:
            add_one(db)
            has_written.set()
            await eventually(may_commit.is_set)

    try:
        async with recipes.Lock(kv, NAME):
            task = asyncio.create_task(asyncio.to_thread(on_thread) if is_on_thread else in_task())
            await eventually(has_written.is_set)
    finally:
        may_commit.set()
    await task
    assert balance(engine) == 1


@pytest.mark.asyncio
async def test_once_does_not_undo_the_work_that_it_has_recorded_as_done(kv, engine):
    with engine.begin() as db:
        async with recipes.Once(kv, "bonus"):
            add_one(db)
    assert balance(engine) == 1


def test_lock_in_a_context_manager_of_the_application_raises(svc, engine):
    @contextmanager
    def account_lock() -> Iterator[None]:
        with svc.lock(NAME):
            yield

    with pytest.raises(RuntimeError, match="ended before"), engine.begin() as db, account_lock():
        add_one(db)


@pytest.mark.parametrize("where", ["endpoint", "plain dependency", "async dependency"])
def test_fastapi_request_is_refused_before_its_response_or_not_at_all(endpoint, namespace, engine, caplog, where):
    svc = recipes.Service("bank", endpoints=endpoint, namespace=namespace, ttl=60)
    app = FastAPI(lifespan=svc.lifespan)

    def connect() -> Iterator[Connection]:
        with engine.begin() as db:
            yield db

    def plain_lock(db=Depends(connect)) -> Iterator[Connection]:  # noqa: B008
        with svc.lock(NAME):
            yield db

    async def async_lock(db=Depends(connect)) -> AsyncIterator[Connection]:  # noqa: B008
        async with svc.lock(NAME):
            yield db

    dependency = {"endpoint": connect, "plain dependency": plain_lock, "async dependency": async_lock}[where]

    def post(db=Depends(dependency)) -> None:  # noqa: B008
        add_one(db)

    app.post("/")(svc.locked(NAME)(post) if where == "endpoint" else post)
    with TestClient(app, raise_server_exceptions=False) as web:
        outcome = web.post("/").status_code, balance(engine), "ended before the commit" in caplog.text
    assert outcome == ((500, 0, False) if where == "endpoint" else (200, 1, True))
