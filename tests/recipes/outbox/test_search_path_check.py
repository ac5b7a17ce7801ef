"""Which evidence lets an insert trust the table that its ``search_path`` leads to, tested without a database."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest

from recipes.integrations._outbox.search_path import SearchPathCheck
from recipes.integrations._outbox.tables import SetupError

OID, OTHER_OID = 20_000, 30_000


@dataclass
class Database:
    """Stands for a PostgreSQL database with a copy of the outbox's table, and records what it is asked."""

    is_only_one: bool = False
    has_default_path: bool = False
    has_id_table: bool = True
    diverts_rows: bool = False
    recent_relays: int = 0
    relays_oid: int = OID
    is_committed: bool = True
    steps: list[str] = field(default_factory=list)

    def insert(self, check: SearchPathCheck, *, is_own_engine: bool = True) -> list[str]:
        self.steps = []
        check.insert(self._insert_if, self._query, self._query_new_connection, is_own_engine=is_own_engine)
        return self.steps

    def _insert_if(self, checked_oid: int) -> bool:
        assert len(self.steps) < 10, "the insert is repeated without end"
        is_allowed = self.is_only_one or checked_oid == OID
        self.steps.append("insert" if is_allowed else "skip")
        return is_allowed and not self.diverts_rows

    def _query(self, query: str) -> tuple:
        if "pg_settings" in query:
            return OID, "acme", self.is_only_one, self.has_default_path, self.has_id_table, self.diverts_rows
        self.steps.append("count relays")
        return (self.recent_relays,)

    def _query_new_connection(self, _query: str) -> tuple:
        self.steps.append("connect")
        return self.relays_oid, self.is_committed


@pytest.fixture
def check() -> SearchPathCheck:
    return SearchPathCheck("outbox", "drop the copy")


@pytest.mark.parametrize("diverts_rows", [False, True])
@pytest.mark.parametrize(
    ("facts", "is_own_engine", "steps"),
    [
        ({"is_only_one": True}, True, ["insert"]),
        ({"has_default_path": True}, True, ["skip", "insert"]),
        ({"has_default_path": True}, False, ["skip", "count relays", "connect", "insert"]),
        ({"recent_relays": 1}, True, ["skip", "count relays", "insert"]),
        ({}, True, ["skip", "count relays", "connect", "insert"]),
        ({"has_id_table": False}, True, ["skip", "connect", "insert"]),
    ],
    ids=["no copy", "default path", "other engine", "running relay", "no relay", "no id table"],
)
def test_table_is_checked_once_with_the_cheapest_evidence(check, facts, is_own_engine, steps, diverts_rows):
    database = Database(diverts_rows=diverts_rows, **facts)
    assert database.insert(check, is_own_engine=is_own_engine) == steps
    assert database.insert(check, is_own_engine=is_own_engine) == ["insert"]


def test_table_that_the_relay_does_not_read_is_accepted_only_until_it_is_committed(check):
    database = Database(relays_oid=OTHER_OID, is_committed=False)
    assert database.insert(check)[-1] == "insert"
    database.is_committed = True
    with pytest.raises(SetupError, match=r"acme\.outbox"):
        database.insert(check)
    assert "insert" not in database.steps
