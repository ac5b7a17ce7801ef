"""Finds the connection of the caller's transaction."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias, TypeVar

from sqlalchemy import Connection, Engine, Table
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from recipes._base.loggers import get_logger
from recipes.integrations.sqlalchemy._engines import Binding, address_of

logger = get_logger("recipes.outbox")

T = TypeVar("T")

Transaction: TypeAlias = Session | scoped_session[Any] | Connection
AsyncTransaction: TypeAlias = AsyncSession | async_scoped_session[Any] | AsyncConnection


class TransactionFinder:
    """Finds the connection on which an outbox or an inbox writes for its caller."""

    def __init__(self, binding: Binding) -> None:
        self._binding = binding
        self._has_warned = False

    def connection_of(self, transaction: Transaction, table: Table) -> Connection:
        """Return the connection of the caller's transaction, once the ORM's pending changes have been sent on it.

        Those changes lock the application's rows. A transaction that waits for such a lock thus inserts its outbox row
        after the other has committed, which puts their events in the order of their changes.
        """
        if isinstance(transaction, scoped_session):
            transaction = transaction()
        if isinstance(transaction, Session):
            if not transaction._flushing:  # a listener for a flush cannot start another
                transaction.flush()
            try:
                bind = transaction.get_bind(clause=table.insert())  # a session may route reads to a replica
            except UnboundExecutionError:  # the session has an engine for each model, but none for this table
                bind = self._binding.engine
            transaction = transaction.connection(bind_arguments={"bind": bind})
        if not isinstance(transaction, Connection):
            is_async = isinstance(transaction, AsyncSession | async_scoped_session | AsyncConnection)
            fix = f"use Async{self._binding.owner}" if is_async else "pass the one that makes your other changes"
            raise TypeError(f"session: expected a Session or a Connection, not {type(transaction).__name__}; {fix}")
        engine = self._binding.engine  # An engine function may work only here, so each call must ask it.
        if not self._has_warned:
            self._warn_if_other_table(engine, transaction, table)
        return transaction

    async def run_in(self, transaction: AsyncTransaction, operation: Callable[[Transaction], T]) -> T:
        """Call a blocking operation with the session or connection inside an async one."""
        if isinstance(transaction, async_scoped_session):
            transaction = transaction()
        if not isinstance(transaction, AsyncSession | AsyncConnection):
            is_blocking = isinstance(transaction, Session | scoped_session | Connection)
            blocking = self._binding.owner.removeprefix("Async")
            fix = f"use {blocking}" if is_blocking else "pass the one that makes your other changes"
            raise TypeError(
                f"session: expected an AsyncSession or an AsyncConnection, not {type(transaction).__name__}; {fix}"
            )
        return await transaction.run_sync(operation)

    def _warn_if_other_table(self, engine: Engine, connection: Connection, table: Table) -> None:
        own, used = _location(engine, table), _location(connection, table)
        if used != own:
            self._has_warned = True
            logger.warning(
                "an %s for %s was used in a transaction on %s, which it does not read: unless both are one database, "
                "create one for each",
                self._binding.owner,
                own,
                used,
            )


def _location(bind: Engine | Connection, table: Table) -> str:
    """Return the database and the schema in which an engine or a connection finds a table."""
    schemas = bind.get_execution_options().get("schema_translate_map") or {}
    schema = schemas.get(table.schema, table.schema)
    return f"{address_of(bind.engine)} (schema {schema})" if schema else address_of(bind.engine)


def commits_each_statement(connection: Connection) -> bool:
    if not connection.in_transaction():
        connection.begin()  # as the insert would; for SQLite, the application's listener may send BEGIN now
    pooled = connection.connection
    if connection.dialect.name == "sqlite" and getattr(pooled.driver_connection, "in_transaction", False):
        return False
    assert pooled.dbapi_connection is not None
    return connection.dialect.detect_autocommit_setting(pooled.dbapi_connection)
