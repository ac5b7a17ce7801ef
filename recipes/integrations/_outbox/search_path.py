"""Prevents inserts into a tenant's copy of the outbox's table, which PostgreSQL's ``search_path`` may select.

No relay reads such a copy. A transaction can change its ``search_path`` at any time, so each insert has a condition:
either no other schema has a table of this name, or the name resolves to a table that was already checked. The check
needs further statements only if that condition fails.

The check uses the caller's own connection first. It opens another only as a last resort, because a pooler such as
PgBouncer may have none to spare until the caller's transaction ends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

from recipes.integrations._outbox.ownership import fresh_slot_condition
from recipes.integrations._outbox.tables import NOW_MS_EXPRESSIONS, SetupError

Query: TypeAlias = Callable[[str], Sequence[Any]]
"""Runs a query, and returns its only row."""


class _FoundTable(NamedTuple):
    """The table that the outbox's name resolves to in the caller's transaction.

    Attributes:
        is_only_one: Whether no other schema has a table of this name.
        has_default_path: Whether the session still has the ``search_path`` and the role with which it began.
        has_id_table: Whether the table of the outbox's id is in the same schema, and may be read.
        may_divert_rows: Whether it has triggers or rules, with which a successful insert can report no row.
    """

    oid: int
    schema: str
    is_only_one: bool
    has_default_path: bool
    has_id_table: bool
    may_divert_rows: bool


class SearchPathCheck:
    """Checks that a table name without a schema resolves to the table that the relay reads.

    Args:
        name: The table's name, which needs no quoting.
        remedy: How to make every transaction use the relay's table.
    """

    def __init__(self, name: str, remedy: str) -> None:
        self._name = name
        self._remedy = remedy
        self._oid = f"CAST(CAST(to_regclass('{name}') AS oid) AS bigint)"
        self._is_only_one = f"(SELECT count(*) FROM pg_class WHERE relname = '{name}') <= 1"
        self._checked_oid = 0

    def condition(self, checked_oid: str) -> str:
        """Return the SQL condition for an insert. ``checked_oid`` is the placeholder for the checked table's OID."""
        return f"({self._oid} = {checked_oid} OR {self._is_only_one})"

    def insert(
        self, insert_if: Callable[[int], bool], query: Query, query_new_connection: Query, *, is_own_engine: bool = True
    ) -> None:
        """Insert a row in the caller's transaction.

        Args:
            insert_if: Runs the insert with a parameter for its :meth:`condition`. Returns False if it reports no row.
            query: Uses the caller's transaction.
            query_new_connection: Uses a connection with the relay's settings. That must not come from the pool, which
                may be exhausted, and whose connections may have kept a tenant's ``search_path``.
            is_own_engine: Whether the caller's connection was opened with the relay's settings.

        Raises:
            SetupError: The name resolves to a different table than it does for the relay.
        """
        oid = self._checked_oid
        while not insert_if(oid):
            table = self._find(query)
            if table.may_divert_rows and (table.is_only_one or table.oid == oid):
                return
            oid = table.oid
            if (is_own_engine and table.has_default_path) or self._is_served(table, query):
                self._checked_oid = oid
            else:
                self._compare_with_relay(table, query_new_connection)

    def _find(self, query: Query) -> _FoundTable:
        # The outer join returns a row even if the table was created after the transaction's snapshot.
        return _FoundTable._make(
            query(
                f"SELECT {self._oid}, CAST(CAST(own.relnamespace AS regnamespace) AS text), {self._is_only_one}, "
                "setting = reset_val AND current_user = session_user, "
                "ids.relnamespace = own.relnamespace AND has_table_privilege(ids.oid, 'SELECT'), "
                "own.relhastriggers OR own.relhasrules FROM pg_settings "
                f"LEFT JOIN pg_class own ON own.oid = to_regclass('{self._name}') "
                f"LEFT JOIN pg_class ids ON ids.oid = to_regclass('{self._name}_id') WHERE name = 'search_path'"
            )
        )

    def _is_served(self, table: _FoundTable, query: Query) -> bool:
        """Return whether a relay has recently recorded that it reads the table."""
        is_fresh = fresh_slot_condition(NOW_MS_EXPRESSIONS["postgresql"])
        return table.has_id_table and query(f"SELECT count(*) FROM {self._name}_id WHERE {is_fresh}")[0] > 0

    def _compare_with_relay(self, table: _FoundTable, query_new_connection: Query) -> None:
        relays_oid, is_committed = query_new_connection(
            f"SELECT {self._oid}, EXISTS (SELECT FROM pg_class WHERE oid = {table.oid})"
        )
        if relays_oid == table.oid:
            self._checked_oid = table.oid
        # The caller and the relay resolve the name differently. Raise only if the caller's table is committed. A test
        # may have created its tables in a transaction that is still open, so the new connection cannot see them. Such a
        # table is checked again at the next insert.
        elif is_committed:
            raise SetupError(
                f"the search_path of this transaction leads to the table {table.schema}.{self._name}, which the "
                "outbox's relay does not read",
                self._remedy,
            )
