"""Keeps the release of a savepoint from committing a transaction on SQLite.

By default, Python's driver sends BEGIN before the first write, but not before a SAVEPOINT. Such a savepoint starts a
transaction itself, and its RELEASE commits. By the time of our call it is too late for a BEGIN, and SQLite does not
tell whether there was one.

RELEASE applies to the latest savepoint with its name. So we create a second one with that name just before the release.
The first then stays open, like a BEGIN, until the caller commits or rolls back. After a real BEGIN that has no effect.
The application's engine is not changed, and neither are its transactions without an event or a claim.
"""

from __future__ import annotations

from weakref import WeakKeyDictionary

from sqlalchemy import Connection, RootTransaction, event

_outermost: WeakKeyDictionary[RootTransaction, str] = WeakKeyDictionary()
"""The name of the savepoint that must stay open, for each transaction that has one."""


def keep_transaction_open(connection: Connection) -> None:
    """Make the current savepoints of a connection, if it has any, commit only with its transaction."""
    transaction = connection.get_transaction()
    savepoint = connection.get_nested_transaction()
    if transaction is None or savepoint is None or transaction in _outermost:
        return
    while savepoint._previous_nested is not None:
        savepoint = savepoint._previous_nested
    _outermost[transaction] = savepoint._savepoint
    # Repeating this call is harmless, because SQLAlchemy adds the same listener only once.
    event.listen(connection, "release_savepoint", _before_release)


def _before_release(connection: Connection, name: str, _context: None) -> None:
    transaction = connection.get_transaction()
    if transaction is not None and _outermost.get(transaction) == name:
        connection.dialect.do_savepoint(connection, name)
