"""What a statement's text shows of its reads and writes."""

from __future__ import annotations

import random

import pytest

from recipes.locks.sql.statement import CACHED_CHARS_MAX, Statement, parse
from tests.campaigns.sql_parser import KNOWN_HARD, VENDORS, random_text
from tests.support.line_counts import lines_run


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
        ("ALTER TABLE a ADD FOREIGN KEY (n) REFERENCES b ON UPDATE CASCADE ON DELETE SET NULL", set()),
        ("/* first */ CALL save(1)", set()),
    ],
)
def test_write_is_recognized_with_its_tables(sql: str, changed: set[str]) -> None:
    for statement in (Statement(sql, vendor) for vendor in VENDORS):
        assert (statement.is_write, statement.tables_changed) == (True, changed)


@pytest.mark.parametrize(
    ("sql", "read"),
    [
        ("SELECT a.n, audit FROM shop.a AS x, b y, c WHERE n IN (1, 2) ORDER BY n, m", {"a", "b", "c"}),
        ('(SELECT * FROM "A" JOIN b ON true)', {"a", "b"}),
        ("SELECT 'DELETE FROM b; DROP TABLE b' FROM a FOR UPDATE OF a;", {"a"}),
        ("/* UPDATE b SET n = 1 */ SELECT last_update FROM a", {"a"}),
        ('SELECT a.update, "update" FROM a WHERE n IS DISTINCT FROM b', {"a"}),
        ("ROLLBACK TO SAVEPOINT one", set()),
    ],
)
def test_read_is_recognized_with_its_tables(sql: str, read: set[str]) -> None:
    for statement in (Statement(sql, vendor) for vendor in VENDORS):
        assert (statement.is_write, statement.tables_read) == (False, read)


@pytest.mark.parametrize(
    ("vendor", "sql"),
    [
        ("mariadb", r"""SELECT 'O\'Brien; DROP', "\"; DROP" FROM a # ; DROP"""),
        ("postgresql", r"SELECT E'O\'Brien; DROP', '\', ARRAY[(SELECT 1 FROM a)]"),
        ("sqlite", r"SELECT '\' FROM [main].[A]"),
    ],
)
def test_quoting_follows_the_database(vendor: str, sql: str) -> None:
    statement = Statement(sql, vendor)
    assert (statement.is_write, statement.tables_read) == (False, {"a"})


@pytest.mark.parametrize(
    ("sql", "tables"),
    [
        ("INSERT INTO a (n) VALUES ((SELECT max(n) + 1 FROM a))", {"a"}),
        ('WITH last AS (SELECT max(n) FROM b, s."A") INSERT INTO s.a SELECT * FROM last', {"a"}),
        ("INSERT INTO archive.a SELECT * FROM a", set()),
        ("INSERT INTO a VALUES (1) ON CONFLICT (n) DO UPDATE SET n = 1 WHERE n IS DISTINCT FROM a", set()),
        ("INSERT INTO a VALUES (1); SELECT * FROM a", set()),
        ("UPDATE a SET n = (SELECT max(n) FROM a)", set()),
    ],
)
def test_insert_that_reads_its_own_table_is_recognized(sql: str, tables: set[str]) -> None:
    assert Statement(sql, "postgresql").inserts_from == tables


@pytest.mark.parametrize(
    ("sql", "vendors"),
    [
        ("COMMIT AND CHAIN", VENDORS),
        ("UPDATE a SET n = 1; COMMIT; SELECT 1", VENDORS),
        ("ALTER TABLE a ADD n int", ("mariadb",)),
        ("BEGIN", ("mariadb",)),
        ("ANALYZE LOCAL TABLE a", ("mariadb",)),
        ("COMMIT; BEGIN; UPDATE a SET n = 1", ()),
        ("BEGIN NOT ATOMIC SELECT 1; END", ()),
        ("ANALYZE SELECT * FROM a", ()),
        ("CREATE TEMPORARY TABLE a (n int)", ()),
        ("SELECT 'commit'", ()),
        ("CREATE PROCEDURE p() AS $body$ BEGIN NULL; COMMIT; END $body$", ("mariadb",)),
    ],
)
def test_commit_is_recognized(sql: str, vendors: tuple[str, ...]) -> None:
    assert tuple(vendor for vendor in VENDORS if Statement(sql, vendor).commits) == vendors


@pytest.mark.parametrize(
    ("clause", "locks_rows"), [("FOR UPDATE", True), ("FOR NO KEY UPDATE", True), ('AS "for update"', False)]
)
def test_row_lock_is_recognized(clause: str, locks_rows: bool) -> None:
    assert Statement(f"SELECT * FROM a {clause}", "postgresql").locks_rows is locks_rows


def test_any_text_is_parsed_in_a_linear_number_of_steps() -> None:
    """The campaign ``sql-parser`` also measures the time, which includes that of the regular expressions."""

    def lines(text: str, vendor: str) -> int:
        with lines_run("recipes") as counted:
            Statement(text, vendor)
        return counted.total

    chance = random.Random(1)
    for text in (*KNOWN_HARD, *(random_text(chance) for _ in range(100))):
        vendor = chance.choice(VENDORS)
        assert lines(text * 80, vendor) < 5 * lines(text * 20, vendor), text


@pytest.mark.parametrize(("length", "is_cached"), [(CACHED_CHARS_MAX, True), (CACHED_CHARS_MAX + 1, False)])
def test_only_a_short_text_is_cached(length: int, is_cached: bool) -> None:
    sql = "SELECT 1".ljust(length)
    assert (parse(sql, "sqlite") is parse(sql, "sqlite")) is is_cached


def test_statement_can_be_an_object_of_the_driver() -> None:
    class Composed:
        def __str__(self) -> str:
            return "DELETE FROM a"

    assert parse(Composed(), "sqlite").tables_changed == {"a"}
