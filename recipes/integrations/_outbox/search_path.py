"""Keeps a row out of a tenant's copy of the outbox's table, to which PostgreSQL's ``search_path`` may lead.

No relay reads such a copy. A transaction can change its ``search_path`` at any time, so each insert has the condition
that the table's name still leads to a table that was checked. That costs no further statement.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from recipes.integrations._outbox.tables import SetupError

Query: TypeAlias = Callable[[str], Sequence[Any]]
"""Runs a query, and returns its only row."""


class SearchPathCheck:
    """The check for one table whose name has no schema.

    Args:
        name: The table's name, which needs no quoting.
        remedy: How to make every transaction use the relay's table.

    Attributes:
        table_oid: The SQL expression for the id of the table to which the name leads.
    """

    def __init__(self, name: str, remedy: str) -> None:
        self.table_oid = f"CAST(CAST(to_regclass('{name}') AS oid) AS bigint)"
        self._name = name
        self._remedy = remedy
        self._checked_oid: int | None = None

    def insert(self, insert_if: Callable[[int | None], bool], query: Query, query_new_connection: Query) -> None:
        """Insert a row in the caller's transaction.

        Args:
            insert_if: Inserts the row if :attr:`table_oid` has the given value, and returns whether it did.
            query: Uses the caller's transaction.
            query_new_connection: Uses a connection with the relay's settings. That must not come from the pool, which
                may be exhausted, and whose connections may have kept a tenant's ``search_path``.

        Raises:
            SetupError: The name leads to another table than it does for the relay.
        """
        tried_oid = self._checked_oid
        if tried_oid is not None and insert_if(tried_oid):
            return
        oid, schema, copies = query(
            f"SELECT {self.table_oid}, "
            f"(SELECT CAST(CAST(relnamespace AS regnamespace) AS text) FROM pg_class WHERE oid = {self.table_oid}), "
            f"(SELECT count(*) FROM pg_class WHERE relname = '{self._name}')"
        )
        # The insert did run. It reported no row because a trigger has moved that, for example to a partition.
        if oid is not None and oid == tried_oid:
            return
        if oid is not None and copies > 1 and query_new_connection(f"SELECT {self.table_oid}")[0] != oid:
            raise SetupError(
                f"the search_path of this transaction leads to the table {schema}.{self._name}, which the outbox's "
                "relay does not read",
                self._remedy,
            )
        self._checked_oid = oid
        # If the table does not exist, the insert reports that.
        insert_if(oid)
