"""What a statement's text shows of its reads and writes."""

from __future__ import annotations

import pytest

from recipes.locks.transactions.sql_text import Statement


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
