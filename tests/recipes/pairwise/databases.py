"""The SQLite database that a handler changes, with each kind of inbox.

Transactions are coroutines for every kind, so that one handler body serves them all. Those of a blocking database never
suspend.
"""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any, NamedTuple

from tests.recipes.pairwise.table import UNSET

CLAIMS = "kvserver_inbox"
"""The name of the inbox's table, which is fixed in Django."""

BUSY_SECONDS = 60


class Transaction(NamedTuple):
    """An open transaction.

    Attributes:
        claim: Claims a job or a delivery, and returns whether it is new.
        execute: Runs an SQL statement.
    """

    claim: Callable[[Any], Awaitable[bool]]
    execute: Callable[[str], Awaitable[object]]


def _awaitable(function: Callable[[Any], Any]) -> Callable[[Any], Awaitable[Any]]:
    async def call(argument: object) -> object:
        return function(argument)

    return call


class Database:
    """A database without an inbox, so every delivery takes effect."""

    def __init__(self, service: Any, file: Path) -> None:
        self._file = file
        self._query("CREATE TABLE IF NOT EXISTS effects (item INTEGER)")
        self._query(f"CREATE TABLE IF NOT EXISTS {CLAIMS} (id VARCHAR(64) PRIMARY KEY, expires_ms BIGINT)")

    def _query(self, statement: str) -> list[Any]:
        with closing(sqlite3.connect(self._file, timeout=BUSY_SECONDS, isolation_level=None)) as connection:
            connection.execute("PRAGMA synchronous = OFF")
            return [value for (value,) in connection.execute(statement)]

    def effects(self) -> list[int]:
        """Return the items that have taken effect, in that order."""
        return self._query("SELECT item FROM effects ORDER BY rowid")

    def claims(self) -> int:
        """Return the number of committed claims."""
        return len(self._query(f"SELECT id FROM {CLAIMS}"))

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        """Commit unless the block raises."""
        yield Transaction(_awaitable(lambda _: True), _awaitable(self._query))


class BlockingDatabase(Database):
    """SQLAlchemy's blocking engine, with ``Inbox``."""

    def __init__(self, service: Any, file: Path) -> None:
        from sqlalchemy import MetaData, NullPool, create_engine

        from recipes.integrations.sqlalchemy import Inbox

        self._engine = create_engine(f"sqlite:///{file}?timeout={BUSY_SECONDS}", poolclass=NullPool)
        self._inbox = Inbox(service, self._engine, metadata=MetaData(), table=CLAIMS)
        super().__init__(service, file)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        with self._engine.begin() as connection:
            claim = _awaitable(lambda item: self._inbox.claim(connection, item))
            yield Transaction(claim, _awaitable(connection.exec_driver_sql))


class AsyncDatabase(Database):
    """SQLAlchemy's async engine, with ``AsyncInbox``."""

    def __init__(self, service: Any, file: Path) -> None:
        from sqlalchemy import MetaData, NullPool
        from sqlalchemy.ext.asyncio import create_async_engine

        from recipes.integrations.sqlalchemy import AsyncInbox

        self._engine = create_async_engine(f"sqlite+aiosqlite:///{file}?timeout={BUSY_SECONDS}", poolclass=NullPool)
        self._inbox = AsyncInbox(service, self._engine, metadata=MetaData(), table=CLAIMS)
        super().__init__(service, file)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        async with self._engine.begin() as connection:
            yield Transaction(lambda item: self._inbox.claim(connection, item), connection.exec_driver_sql)


class DjangoDatabase(Database):
    """Django's default database, with its ``Inbox``. This configures Django for the whole process."""

    def __init__(self, service: Any, file: Path) -> None:
        import django
        from django.conf import settings

        if not settings.configured:
            options = {"transaction_mode": "IMMEDIATE", "timeout": BUSY_SECONDS}
            settings.configure(
                INSTALLED_APPS=["recipes.integrations.django.outbox"],
                DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": file, "OPTIONS": options}},
            )
            django.setup()
        settings.DATABASES["default"]["NAME"] = file

        from recipes.integrations.django.outbox import Inbox

        self._inbox = Inbox(service)
        super().__init__(service, file)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        from django.db import connection, transaction

        # Close the connection, or the thread would keep using the database file of the previous test case.
        with closing(connection), transaction.atomic(), connection.cursor() as cursor:
            yield Transaction(_awaitable(self._inbox.claim), _awaitable(cursor.execute))


DATABASES = {UNSET: Database, "blocking": BlockingDatabase, "async": AsyncDatabase, "django": DjangoDatabase}
"""By the row's inbox."""
