"""Finds out which tables a SQL statement reads and writes. No I/O.

This is not a SQL parser: it looks at the few tokens that follow a keyword. Any text is accepted, in time that is linear
in its length. To keep it so, no pattern may fail after it has scanned past the start of the next token of its kind, and
no search may continue past the next keyword that starts a search.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import TypeAlias

CACHED_CHARS_MAX = 4000
"""A longer statement is not cached. It is usually a bulk insert, whose text does not repeat."""

MYSQL = ("mysql", "mariadb")

_Name: TypeAlias = tuple[str, ...]
"""A table's name, after its schema if it has one."""

_QUERIES = frozenset({"select", "with", "values", "explain", "declare"})

_NOT_WRITES = _QUERIES.union(
    ("show", "describe", "pragma", "set", "reset", "fetch", "close"), ("begin", "savepoint", "release", "rollback")
)
"""The first words of statements that do not by themselves change rows. Any other statement counts as a write."""

_COMMITS_ON_MYSQL = frozenset({"start", "lock", "create", "alter", "drop", "rename", "truncate", "optimize", "repair"})
"""The first words of statements that commit implicitly, even if they fail, unless they concern a temporary table."""

_TRANSACTION_MODES = frozenset({"isolation", "transaction_isolation", "snapshot", "deferrable", "write"})
"""The words of the settings that PostgreSQL accepts only before a transaction's first query."""

_PREVIOUS_RESULTS = frozenset({"found_rows", "row_count", "warning_count", "error_count"})
"""The functions and variables with which MySQL describes the previous statement."""

_KEYWORDS = frozenset({"from", "join", "insert", "replace", "merge", "delete", "update"})

_ESCAPED_STRING = r"'[^'\\]*(?:\\.[^'\\]*)*'?"
_ESCAPED_NAME = r'"[^"\\]*(?:\\.[^"\\]*)*"?'


def _lexer(*, skipped: str = "", tokens: str = "") -> re.Pattern[str]:
    """Return a pattern whose group is the next token, or is empty for a comment or a string."""
    return re.compile(rf"""{skipped}'[^']*'?|--[^\n]*|/\*.*?(?:\*/|\Z)|({tokens}"[^"]*"?|`[^`]*`?|\w+|\S)""", re.S)


_LEXERS = {
    "postgresql": _lexer(skipped=f"e{_ESCAPED_STRING}|"),
    **dict.fromkeys(MYSQL, _lexer(skipped=rf"{_ESCAPED_STRING}|#[^\n]*|", tokens=f"{_ESCAPED_NAME}|")),
}
_OTHER_LEXER = _lexer(tokens=r"\[[^\[\]]*\]|")

_IDENTIFIER = re.compile(r'[\w"`]|\[.')
_DOLLAR_QUOTE = re.compile(r"\$\w*\$")
_WORD = re.compile(r"\w+")


class Statement:
    """The SQL text of one call of the driver, which may consist of several statements.

    >>> statement = Statement('SET LOCAL a = 1; UPDATE shop."Stock" SET count = 0', "postgresql")
    >>> statement.is_write, statement.tables_changed
    (True, {'stock'})

    Args:
        vendor: The database's name in Django or SQLAlchemy, which decides how strings are quoted.

    Attributes:
        is_write: Whether the text may change a row directly, as opposed to through a stored function.
        notices_earlier_query: Whether it could behave differently if another query were sent just before it.
        commits: Whether it commits the open transaction, explicitly or implicitly, and changes no table afterwards.
        locks_rows: Whether it has a ``FOR UPDATE`` clause.
        savepoint: "savepoint", "release" or "rollback" if it begins with that operation on a savepoint, or else "".
        tables_read: The tables of its ``FROM`` and ``JOIN`` clauses. All tables are in lower case, without schemas.
        tables_changed: The tables of its ``INSERT``, ``UPDATE`` and ``DELETE`` clauses.
        inserts_from: The tables that one of its statements both reads and inserts into.
        functions: The words that precede a parenthesis, which include the names of all functions that it calls.
    """

    def __init__(self, sql: object, vendor: str) -> None:
        self.is_write = False
        self.notices_earlier_query = False
        self.commits = False
        self.locks_rows = False
        self.tables_read: set[str] = set()
        self.tables_changed: set[str] = set()
        self.inserts_from: set[str] = set()
        self.functions: set[str] = set()
        statements = _split(str(sql), vendor)
        first = next(statements)
        is_on_savepoint = first.verb in ("savepoint", "release") or (first[0], first[1]) == ("rollback", "to")
        self.savepoint = first.verb if is_on_savepoint else ""
        self._add(first, vendor)
        for tokens in statements:
            self._add(tokens, vendor)
        # A COMMIT inside the dollar-quoted body of a procedure is only text. The driver reports a real one.
        if self.commits and vendor not in MYSQL and _DOLLAR_QUOTE.search(str(sql)):
            self.commits = False

    def _add(self, tokens: _Tokens, vendor: str) -> None:
        read: set[_Name] = set()
        inserted: set[_Name] = set()
        changed: set[_Name] = set()
        last_set = max((at for at, token in enumerate(tokens.all) if token == "set"), default=0)
        for at, token in enumerate(tokens.all):
            if token == "(":
                if _WORD.fullmatch(name := tokens[at - 1].strip('"`')):
                    self.functions.add(name)
            elif token not in _KEYWORDS or tokens[at - 1] == ".":
                continue
            elif token in ("from", "join"):
                is_comparison = tokens[at - 1] == "distinct"
                read.update(() if is_comparison else tokens.listed_tables(at + 1))
            elif token == "delete":
                changed.update(tokens.target(at + 2) if tokens[at + 1] == "from" else ())
            elif token != "update":
                inserted.update(tokens.target_of_insert(at))
            elif tokens[at - 1] == "for" or (tokens[at - 2], tokens[at - 1]) == ("no", "key"):
                self.locks_rows = True
            elif at < last_set and tokens[at - 1] not in ("on", "do", "key") and tokens[at + 1] != "set":
                changed.update(tokens.target(at + 1))
        changed |= inserted
        self.tables_read.update(name[-1] for name in read)
        self.tables_changed.update(name[-1] for name in changed)
        self.inserts_from.update(name[-1] for name in inserted & read)
        self.is_write |= bool(changed) or (tokens.verb != "" and tokens.verb not in _NOT_WRITES)
        self.notices_earlier_query |= _notices_earlier_query(tokens, vendor, reads_table=bool(read - {("dual",)}))
        is_commit = tokens.verb == "commit" or (vendor in MYSQL and _commits_implicitly(tokens))
        self.commits = is_commit or (self.commits and not changed)


def _notices_earlier_query(tokens: _Tokens, vendor: str, *, reads_table: bool) -> bool:
    if vendor not in MYSQL:
        # A rollback may follow an error, after which PostgreSQL rejects any query.
        sets_mode = tokens.verb in ("set", "begin") and not _TRANSACTION_MODES.isdisjoint(tokens.all)
        return sets_mode or tokens.verb == "rollback"
    # Only a query of a table replaces all that MySQL remembers of the previous statement, including its warnings.
    replaces_results = tokens.verb in _QUERIES and reads_table
    return bool(tokens.all) and not (replaces_results and _PREVIOUS_RESULTS.isdisjoint(tokens.all))


def _commits_implicitly(tokens: _Tokens) -> bool:
    """Return whether a statement commits on MySQL. ``BEGIN NOT ATOMIC`` and ``ANALYZE SELECT`` do not."""
    if tokens.verb == "begin":
        return tokens[1] != "not"
    if tokens.verb == "analyze":
        return "table" in tokens.all[:3]
    return tokens.verb in _COMMITS_ON_MYSQL and "temporary" not in tokens.all[:4]


class _Tokens:
    """The tokens of one statement. An index outside the statement gives "".

    Attributes:
        verb: The statement's first word, or "" if it does not begin with one.
    """

    def __init__(self, tokens: list[str]) -> None:
        self.all = tokens
        first = self[self._after_parentheses(0)]
        self.verb = first if _WORD.fullmatch(first) else ""

    def __getitem__(self, at: int) -> str:
        return self.all[at] if 0 <= at < len(self.all) else ""

    def listed_tables(self, at: int) -> Iterator[_Name]:
        """Yield the tables of a list such as ``shop.a AS x, b y, c``."""
        at = self._after_parentheses(at)
        while name := self._name(at):
            yield name
            at += 2 * len(name) - 1
            if self[at] == "as":
                at += 1
            if self._is_identifier(at):
                at += 1
            if self[at] != ",":
                return
            at += 1

    def target_of_insert(self, at: int) -> list[_Name]:
        """Return the table after ``INTO``, which follows the verb and up to two words, as in ``INSERT OR IGNORE``."""
        for into in range(at + 1, at + 4):
            if self[into] == "into":
                return self.target(into + 1)
            if not self[into].isidentifier():
                break
        return []

    def target(self, at: int) -> list[_Name]:
        """Return the table that a write changes, if its name or a modifier is at this index."""
        if self[at] == "or":
            at += 2
        elif self[at] in ("only", "ignore"):
            at += 1
        name = self._name(at)
        return [name] if name else []

    def _name(self, at: int) -> _Name:
        if not self._is_identifier(at):
            return ()
        end = at + 1
        while self[end] == "." and _IDENTIFIER.match(self[end + 1]):
            end += 2
        return tuple(part.strip('"`[]') for part in self.all[at:end:2])

    def _is_identifier(self, at: int) -> bool:
        return self[at] not in ("from", "join", "select") and _IDENTIFIER.match(self[at]) is not None

    def _after_parentheses(self, at: int) -> int:
        while self[at] == "(":
            at += 1
        return at


def _split(sql: str, vendor: str) -> Iterator[_Tokens]:
    """Yield the text's statements, and at least one."""
    tokens: list[str] = []
    # Unlike `findall`, this loop lets other threads run. One of them renews the lock's lease.
    for found in _LEXERS.get(vendor, _OTHER_LEXER).finditer(sql.lower()):
        if (token := found[1]) == ";":
            yield _Tokens(tokens)
            tokens = []
        elif token:
            tokens.append(token)
    yield _Tokens(tokens)


_parse_cached = lru_cache(maxsize=512)(Statement)


def parse(sql: object, vendor: str) -> Statement:
    """Return the parsed statement for a text. Short texts are cached, because an ORM sends them many times."""
    is_short = isinstance(sql, str) and len(sql) <= CACHED_CHARS_MAX
    return _parse_cached(sql, vendor) if is_short else Statement(sql, vendor)
