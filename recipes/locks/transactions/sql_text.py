"""Finds out which tables a SQL statement reads and writes. For a stored function, it asks the database."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing
from functools import cached_property, lru_cache
from typing import Any

FUNCTIONS_MAX = 10_000
"""The size limit of the cache of functions, in case a program generates the function names in its statements."""

CACHED_CHARS_MAX = 4000
"""A longer statement is not cached. It is usually a bulk insert, whose text does not repeat."""

_NOT_WRITES = frozenset(
    {"select", "with", "values", "explain", "show", "describe", "pragma", "set", "reset", "declare", "fetch", "close"}
    | {"begin", "savepoint", "release", "rollback"}
)
"""The first words of statements that do not by themselves change rows. Any other statement counts as a write."""

_PART = r'(?:"[^"]+"|`[^`]+`|\[[^]]+]|\w+)'
_SCHEMA = rf"(?:{_PART}\.)*"

_TEXT = re.compile(r"""("[^"]*"|`[^`]*`)|'[^']*'|--[^\n]*|/\*.*?\*/""", re.S)
_FIRST_WORD = re.compile(r"(?:^|;)[\s(]*(\w+)")
_CHANGED = re.compile(
    r"\b(?:(?:insert|replace|merge)(?:\s+\w+){0,2}?\s+into|delete\s+from|update(?!\s+set\b)(?=\s[^;]*?\bset\b))"
    rf"\s+(?:only\s+|ignore\s+|or\s+\w+\s+)?{_SCHEMA}({_PART})"
)
_FROM = re.compile(rf"\b(?:from|join)[\s(]+(?=((?:{_SCHEMA}{_PART}(?:\s+as)?(?:\s+{_PART})?\s*,\s*)*{_SCHEMA}{_PART}))")
_LISTED = re.compile(rf"(?:^|,)\s*{_SCHEMA}({_PART})")
_LOCKS_ROWS = re.compile(r"\bfor\s+(?:no\s+key\s+)?update\b")
_CALLED = re.compile(r'\b(\w+)["`]?\s*\(')

_MYSQL_FUNCTIONS = "SELECT lower(routine_name) FROM information_schema.routines WHERE lower(routine_name) IN ({})"
_WRITING_FUNCTIONS = {
    # On PostgreSQL, only a volatile function can write. MariaDB does not enforce what a function declares, so any
    # stored function counts there.
    "postgresql": (
        "SELECT lower(proname) FROM pg_catalog.pg_proc JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace "
        "WHERE provolatile = 'v' AND nspname <> 'pg_catalog' AND lower(proname) IN ({})"
    ),
    "mysql": _MYSQL_FUNCTIONS,
    "mariadb": _MYSQL_FUNCTIONS,
}

_can_write: dict[tuple[object, str], bool] = {}


class Statement:
    """The SQL text of one call of the driver, which may consist of several statements.

    >>> statement = Statement('SET LOCAL a = 1; UPDATE shop."Stock" SET count = 0')
    >>> statement.is_write, statement.tables_changed
    (True, {'stock'})

    Attributes:
        code: The text in lower case, without its comments and string literals.
        tables_changed: The tables of its ``INSERT``, ``UPDATE`` and ``DELETE`` clauses, without their schemas.
    """

    def __init__(self, sql: object) -> None:
        self.code = _TEXT.sub(lambda found: found[1] or " ", str(sql)).lower()
        self.tables_changed = _unquoted(_CHANGED.findall(self.code))

    @cached_property
    def is_write(self) -> bool:
        """Whether the text may change a row directly, as opposed to through a stored function."""
        return bool(self.tables_changed) or not _NOT_WRITES.issuperset(_FIRST_WORD.findall(self.code))

    @cached_property
    def tables_read(self) -> set[str]:
        """The tables in the text's ``FROM`` and ``JOIN`` clauses, without their schemas."""
        return _unquoted([name for listed in _FROM.findall(self.code) for name in _LISTED.findall(listed)])

    @cached_property
    def locks_rows(self) -> bool:
        """Whether the text has a ``FOR UPDATE`` clause."""
        return _LOCKS_ROWS.search(self.code) is not None

    def may_write(self, vendor: str, database: object, new_cursor: Callable[[], Any]) -> bool:
        """Return whether the text is a write, or calls a stored function that can write.

        Args:
            database: Identifies the database, which is asked only once about each name.
            new_cursor: Returns a cursor of the driver.
        """
        if self.is_write:
            return True
        if vendor not in _WRITING_FUNCTIONS:
            return False
        answers = {name: _can_write.get((database, name)) for name in _CALLED.findall(self.code)}
        if unknown := [name for name, answer in answers.items() if answer is None]:
            with closing(new_cursor()) as cursor:
                # The names consist of word characters, so they need no escaping.
                cursor.execute(_WRITING_FUNCTIONS[vendor].format(", ".join(f"'{name}'" for name in unknown)))
                writing = {name for (name,) in cursor.fetchall()}
            if len(_can_write) >= FUNCTIONS_MAX:
                _can_write.clear()
            for name in unknown:
                answers[name] = _can_write[database, name] = name in writing
        return any(answers.values())


_parse_cached = lru_cache(maxsize=512)(Statement)


def parse(sql: object) -> Statement:
    """Return the parsed statement for a text. Short texts are cached, because an ORM sends them many times."""
    return _parse_cached(sql) if isinstance(sql, str) and len(sql) <= CACHED_CHARS_MAX else Statement(sql)


def _unquoted(names: list[str]) -> set[str]:
    return {name.strip('"`[]') for name in names}
