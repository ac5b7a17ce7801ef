"""What a statement's text shows of its reads and writes."""

from __future__ import annotations

import re

import pytest

from recipes.locks.transactions import sql_text
from recipes.locks.transactions.sql_text import CACHED_CHARS_MAX, Statement, parse


@pytest.mark.parametrize(
    ("sql", "changed"),
    [
        ('UPDATE "Shop"."Stock" SET count = 1', {"stock"}),
        ("update only stock as s set count = 1", {"stock"}),
        ("UPDATE OR REPLACE stock SET count = 1", {"stock"}),
        ("INSERT OR IGNORE INTO `order lines` VALUES (1)", {"order lines"}),
        ("INSERT INTO a VALUES (1) ON CONFLICT (id) DO UPDATE SET n = 2", {"a"}),
        ("INSERT INTO a VALUES (1) ON DUPLICATE KEY UPDATE n = 2", {"a"}),
        ("WITH gone AS (DELETE FROM a RETURNING *) SELECT * FROM gone", {"a"}),
        ("SET LOCAL x = ';'; -- it's next\nUPDATE a SET n = 1", {"a"}),
        ("SET x = 1; TRUNCATE a", set()),
        ("/* first */ CALL save(1)", set()),
    ],
)
def test_write_is_recognized_with_its_tables(sql: str, changed: set[str]) -> None:
    assert (Statement(sql).is_write, Statement(sql).tables_changed) == (True, changed)


@pytest.mark.parametrize(
    ("sql", "read"),
    [
        ("SELECT a.n, audit FROM shop.a AS x, b y, c WHERE n IN (1, 2) ORDER BY n, m", {"a", "b", "c"}),
        ('(SELECT * FROM "A" JOIN b ON true)', {"a", "b"}),
        ("SELECT 'DELETE FROM b; DROP TABLE b' FROM a FOR UPDATE OF a;", {"a"}),
        ("/* UPDATE b SET n = 1 */ SELECT last_update FROM a", {"a"}),
        ("ROLLBACK TO SAVEPOINT one", set()),
    ],
)
def test_read_is_recognized_with_its_tables(sql: str, read: set[str]) -> None:
    assert (Statement(sql).is_write, Statement(sql).tables_read) == (False, read)


class Catalog:
    """Stands for a database whose only writing function is ``save``, and for its cursor."""

    def __init__(self) -> None:
        self.questions: list[list[str]] = []

    def may_write(self, sql: str, vendor: str = "postgresql") -> bool:
        return Statement(sql).may_write(vendor, self, lambda: self)

    def execute(self, query: str) -> None:
        self.questions.append(re.findall(r"'(\w+)'", query.rpartition(" IN ")[2]))

    def fetchall(self) -> list[tuple[str]]:
        return [(name,) for name in self.questions[-1] if name == "save"]

    def close(self) -> None:
        pass


@pytest.fixture
def catalog(monkeypatch: pytest.MonkeyPatch) -> Catalog:
    monkeypatch.setattr(sql_text, "_can_write", {})
    return Catalog()


@pytest.mark.parametrize("vendor", ["postgresql", "mysql", "mariadb"])
def test_database_is_asked_once_whether_a_function_writes(catalog: Catalog, vendor: str) -> None:
    statements = ["SELECT twice(1)", "SELECT twice(1), Save(2)", "SELECT save(3)", "SELECT twice(4)"]
    assert [catalog.may_write(sql, vendor) for sql in statements] == [False, True, True, False]
    assert catalog.questions == [["twice"], ["save"]]


@pytest.mark.parametrize(
    ("sql", "vendor", "may_write"),
    [("UPDATE a SET n = twice(n)", "mysql", True), ("SELECT 1", "mysql", False), ("SELECT save(1)", "sqlite", False)],
)
def test_database_is_not_asked_if_the_text_suffices(catalog: Catalog, sql: str, vendor: str, may_write: bool) -> None:
    assert (catalog.may_write(sql, vendor), catalog.questions) == (may_write, [])


def test_answers_about_functions_are_forgotten_when_the_cache_is_full(catalog: Catalog, monkeypatch) -> None:
    monkeypatch.setattr(sql_text, "FUNCTIONS_MAX", 2)
    for name in "abaca":
        catalog.may_write(f"SELECT {name}()")
    assert catalog.questions == [["a"], ["b"], ["c"], ["a"]]


@pytest.mark.parametrize(("length", "is_cached"), [(CACHED_CHARS_MAX, True), (CACHED_CHARS_MAX + 1, False)])
def test_only_a_short_text_is_cached(length: int, is_cached: bool) -> None:
    sql = "SELECT 1".ljust(length)
    assert (parse(sql) is parse(sql)) is is_cached


def test_statement_can_be_an_object_of_the_driver() -> None:
    class Composed:
        def __str__(self) -> str:
            return "DELETE FROM a"

    assert parse(Composed()).tables_changed == {"a"}
