"""The check that a table on MariaDB takes part in transactions. With MyISAM or Aria, a rollback leaves its rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from recipes._runtime.loggers import get_logger

logger = get_logger("recipes.outbox")

STORAGE_ENGINE_QUERY = (
    "SELECT engine, transactions FROM information_schema.tables JOIN information_schema.engines USING (engine) "
    "WHERE table_schema = COALESCE({schema}, DATABASE()) AND table_name = {table}"
)
"""The query for a table's storage engine. The caller fills the format fields with its driver's placeholders."""


class StorageEngineCheck:
    """Checks each table once, before the first write to it."""

    def __init__(self) -> None:
        self._checked: set[tuple[str, str]] = set()

    def run(self, database: str, table: str, query: Callable[[], Sequence[Any] | None]) -> None:
        """Warn if the table has no transactions. ``query`` returns the row of :data:`STORAGE_ENGINE_QUERY`."""
        if (database, table) in self._checked:
            return
        found = query()
        # Skip the check if the table does not exist. The caller's write will report the missing table.
        if found is None:
            return
        self._checked.add((database, table))
        engine, has_transactions = found
        if has_transactions != "YES":
            logger.warning(
                "the table %s in %s uses the storage engine %s, so a rollback does not remove its rows: run "
                "'ALTER TABLE %s ENGINE=InnoDB'",
                table,
                database,
                engine,
                table,
            )
