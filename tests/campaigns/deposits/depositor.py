"""One process of the campaign. Each deposit adds 1 to the balance, and a row to the ledger, in one transaction."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import Callable
from typing import Any

from sqlalchemy import create_engine, event, func, make_url, select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import recipes
from recipes import SessionLostError, sync
from recipes.integrations.sqlalchemy import AsyncFence, Fence
from tests.support.databases import async_url
from tests.support.waiting import eventually

LOCK = "locks/accounts/ada"
TTL = 2


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"

    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


class Entry(Base):
    __tablename__ = "ledger"

    id: Mapped[int] = mapped_column(primary_key=True)
    pid: Mapped[int]


fence, async_fence = Fence(Base.metadata), AsyncFence(Base.metadata)


class Depositor:
    """Makes deposits in one form.

    Args:
        freezes: The step at which to stop, by the number of the deposit.
    """

    def __init__(self, endpoint: str, url: str, is_fenced: bool, freezes: dict[str, str]) -> None:
        self._endpoint = endpoint
        self._url = url
        self._is_fenced = is_fenced
        self._freezes = freezes
        self._engine = create_engine(url)
        self._done = 0

    def run(self, deposit: Callable[[], object], count: int) -> None:
        while self._done < count:
            try:
                deposit()
                self._done += 1
            except SessionLostError:
                print("lost", flush=True)
                # The lock may have been lost after the commit, so ask the database how many deposits were made.
                with self._engine.connect() as db:
                    self._done = db.scalar(select(func.count()).where(Entry.pid == os.getpid())) or 0

    def _reach(self, step: str) -> None:
        if self._freezes.get(str(self._done)) == step:
            del self._freezes[str(self._done)]
            os.kill(os.getpid(), signal.SIGSTOP)

    def _change(self, session: Any) -> None:
        account = session.get_one(Account, 1)
        self._reach("read")
        account.balance += 1
        session.add(Entry(pid=os.getpid()))
        session.flush()
        self._reach("written")

    def session(self, *, as_leader: bool = False) -> Callable[[], object]:
        svc, sessions = sync.Service("bank", endpoints=self._endpoint, ttl=TTL), sessionmaker(self._engine)
        election = sync.Election(svc.client, LOCK, ttl=TTL)
        # An engine's own listeners run after the library's check, so this one can freeze between that check and the
        # commit.
        event.listen(self._engine, "commit", lambda _: self._reach("checked"))

        def deposit() -> None:
            with election.lead() if as_leader else svc.lock(LOCK) as held, sessions.begin() as session:
                self._reach("locked")
                if self._is_fenced:
                    fence(session, held)
                self._change(session)

        return deposit

    def leader(self) -> Callable[[], object]:
        return self.session(as_leader=True)

    def async_session(self) -> Callable[[], object]:
        svc = recipes.Service("bank", endpoints=self._endpoint, ttl=TTL)
        engine = create_async_engine(async_url(self._url))
        sessions, runner = async_sessionmaker(engine), asyncio.Runner()
        event.listen(engine.sync_engine, "commit", lambda _: self._reach("checked"))

        async def deposit() -> None:
            try:
                async with svc.lock(LOCK) as held, sessions.begin() as session:
                    self._reach("locked")
                    if self._is_fenced:
                        await async_fence(session, held)
                    await session.run_sync(self._change)
            except SessionLostError:
                # SQLAlchemy ends a transaction in a task of its own, which the cancellation does not wait for.
                await eventually(lambda: not engine.pool.checkedout())  # type: ignore[attr-defined]
                raise

        return lambda: runner.run(deposit())

    def django(self, *, is_kept: bool = False) -> Callable[[], object]:
        import django
        import pymysql
        from django.conf import settings
        from django.core.management import call_command
        from django.db import connection, transaction

        from recipes.integrations.django.fence import fence

        pymysql.install_as_MySQLdb()
        url = make_url(self._url)
        backend = "postgresql" if url.get_backend_name() == "postgresql" else "mysql"
        login = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
        settings.configure(
            DATABASES={"default": {"ENGINE": f"django.db.backends.{backend}", **login}},
            INSTALLED_APPS=["recipes.integrations.django.fence"],
        )
        django.setup()
        svc = sync.Service("bank", endpoints=self._endpoint, ttl=TTL)
        with sync.Lock(svc.client, "locks/migrate", ttl=60):
            call_command("migrate", verbosity=0)
        send_commit = connection._commit
        connection._commit = lambda: (self._reach("checked"), send_commit())

        def change(held: Any) -> None:
            self._reach("locked")
            if self._is_fenced:
                fence(held)
            with connection.cursor() as cursor:
                cursor.execute("SELECT balance FROM account")
                (balance,) = cursor.fetchone()
                self._reach("read")
                cursor.execute("UPDATE account SET balance = %s", [balance + 1])
                cursor.execute("INSERT INTO ledger (pid) VALUES (%s)", [os.getpid()])

        def deposit() -> None:
            with svc.lock(LOCK) as held, transaction.atomic():
                change(held)
                self._reach("written")

        def deposit_as_atomic_request() -> None:
            with transaction.atomic():
                with svc.lock(LOCK) as held:
                    change(held)
                self._reach("written")

        return deposit_as_atomic_request if is_kept else deposit

    def atomic_request(self) -> Callable[[], object]:
        return self.django(is_kept=True)


if __name__ == "__main__":
    form, count, arguments = json.loads(sys.argv[1])
    depositor = Depositor(**arguments)
    depositor.run(getattr(depositor, form)(), count)
