"""The campaign's databases, and their tables."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from typing import Self

from sqlalchemy import NullPool, create_engine

from recipes import sync
from recipes.integrations.sqlalchemy import Inbox, Outbox
from tests.campaigns.outbox.schema import ACCOUNTS, OUTBOX_TABLE, PATIENCE_SECONDS, WEB_ACCOUNTS, accounts, metadata

DATABASES = ("postgresql", "mariadb", "sqlite")


class SQLite:
    """A SQLite file in the place of a database server. Its outage is a write lock that another program holds."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> Self:
        self._connection = sqlite3.connect(self._path, PATIENCE_SECONDS, isolation_level=None, check_same_thread=False)
        # Without WAL mode, a paused reader would block all writers.
        self._connection.execute("PRAGMA journal_mode=WAL")
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def create_database(self) -> str:
        return f"sqlite:///{self._path}"

    def kill(self) -> None:
        self._connection.execute("BEGIN EXCLUSIVE")

    def start(self) -> None:
        self._connection.execute("ROLLBACK")


def create_tables(url: str) -> None:
    """Create the application's tables, with those of the outbox and the inbox."""
    engine = create_engine(url, poolclass=NullPool)
    # This service is needed only to declare the tables, and never connects.
    service = sync.Service("bank")
    Outbox(service, engine, metadata=metadata, table=OUTBOX_TABLE)
    Inbox(service, engine, metadata=metadata)
    with engine.begin() as connection:
        metadata.create_all(connection)
        connection.execute(accounts.insert(), [{"id": account, "version": 0} for account in (*ACCOUNTS, *WEB_ACCOUNTS)])
