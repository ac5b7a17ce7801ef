"""Warns if a row of the outbox or the inbox will not commit and roll back with the caller's transaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db import connections

from recipes._runtime.loggers import get_logger
from recipes.integrations._outbox.storage_engine import STORAGE_ENGINE_QUERY, StorageEngineCheck

logger = get_logger("recipes.outbox")


class TransactionCheck:
    """The checks before a write to one table. Each warns once."""

    def __init__(self, using: str, table: str) -> None:
        self._using = using
        self._table = table
        self._storage_engine = StorageEngineCheck()
        self._has_warned_of_database = False
        self._has_warned_of_savepoint = False

    def run(self) -> None:
        """Check the calling thread's transaction."""
        connection = connections[self._using]
        if connection.vendor == "mysql":
            self._storage_engine.run(f"DATABASES[{self._using!r}]", self._table, self._read_storage_engine)
        if not connection.in_atomic_block:
            self._warn_if_other_transaction()
        elif connection.vendor == "sqlite" and not connection.commit_on_exit:
            self._warn_of_savepoint()

    def _read_storage_engine(self) -> Sequence[Any] | None:
        with connections[self._using].cursor() as cursor:
            cursor.execute(STORAGE_ENGINE_QUERY.format(schema="NULL", table="%s"), [self._table])
            found: Sequence[Any] | None = cursor.fetchone()
        return found

    def _warn_if_other_transaction(self) -> None:
        others = [other.alias for other in connections.all(initialized_only=True) if other.in_atomic_block]
        if others and not self._has_warned_of_database:
            self._has_warned_of_database = True
            logger.warning(
                "the outbox in DATABASES[%r] was used inside a transaction on DATABASES[%r], whose rollback does not "
                "undo that: use an outbox in the database that you change",
                self._using,
                others[0],
            )

    def _warn_of_savepoint(self) -> None:
        """Warn once that on SQLite without autocommit, the end of ``atomic()`` can commit before the caller does."""
        if not self._has_warned_of_savepoint:
            self._has_warned_of_savepoint = True
            logger.warning(
                "autocommit is off on the SQLite database DATABASES[%r], where the end of atomic() can commit the row "
                "in %s before your commit(): turn autocommit on, and put the whole transaction in atomic()",
                self._using,
                self._table,
            )
