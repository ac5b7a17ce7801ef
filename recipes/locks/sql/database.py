"""Asks a database and its driver what the text of a statement does not show, without disturbing the application."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from typing import Any

from recipes._runtime.loggers import get_logger
from recipes.locks.sql.statement import MYSQL, Statement

logger = get_logger(__name__)

FUNCTIONS_MAX = 10_000
"""The size limit of the cache of functions, in case a program generates the function names in its statements."""

_WRITING_FUNCTIONS = {
    # On PostgreSQL, only a volatile function can write. MariaDB does not enforce what a function declares, so any
    # stored function counts there.
    "postgresql": (
        "SELECT lower(proname) FROM pg_catalog.pg_proc JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace "
        "WHERE provolatile = 'v' AND nspname <> 'pg_catalog' AND lower(proname) IN ({})"
    ),
    **dict.fromkeys(
        MYSQL, "SELECT lower(routine_name) FROM information_schema.routines WHERE lower(routine_name) IN ({})"
    ),
}

_SERVER_STATUS_IN_TRANSACTION = 1

_can_write: dict[tuple[object, str], bool] = {}


def is_idle(driver: Any) -> bool:
    """Return whether a driver's connection reports that no transaction is open. This sends nothing.

    An ORM does not see every commit. Return False if the driver cannot tell.
    """
    # psycopg and psycopg2
    if hasattr(getattr(driver, "info", None), "transaction_status"):
        return not driver.info.transaction_status
    # asyncpg
    if hasattr(driver, "is_in_transaction"):
        return not driver.is_in_transaction()
    # PyMySQL, aiomysql and asyncmy do not update the status after an error, or after a response with rows, such as that
    # of INSERT ... RETURNING. Set the flag after such a response, so that it also outlasts a later error. The next
    # commit or rollback overwrites it.
    if hasattr(driver, "server_status"):
        if getattr(getattr(driver, "_result", None), "description", None) is not None:
            driver.server_status |= _SERVER_STATUS_IN_TRANSACTION
        return not driver.server_status & _SERVER_STATUS_IN_TRANSACTION
    # sqlite3, aiosqlite and MySQL's connector
    return not getattr(driver, "in_transaction", True)


def may_write(
    statement: Statement,
    vendor: str,
    database: object,
    connection: Any,
    connect: Callable[[], AbstractContextManager[Any]],
) -> bool:
    """Return whether a statement is a write, or calls a stored function that can write.

    Args:
        database: Identifies the database, whose catalog is asked only once about each name.
        connection: The DB-API connection on which the application is about to send the statement.
        connect: Opens another DB-API connection to the same database.
    """
    if statement.is_write or vendor not in _WRITING_FUNCTIONS:
        return statement.is_write
    answers = {name: _can_write.get((database, name)) for name in statement.functions}
    unknown = sorted(name for name, answer in answers.items() if answer is None)
    if any(answers.values()) or not unknown:
        return any(answers.values())
    # The names consist of word characters, so they need no escaping.
    query = _WRITING_FUNCTIONS[vendor].format(", ".join(f"'{name}'" for name in unknown))
    # Prefer the application's connection. A pooler may make a second one wait for the very transaction that is asking,
    # and a second one does not see a function that this transaction has created.
    if not statement.notices_earlier_query:
        writing = _first_column(connection, query)
    else:
        try:
            with connect() as other:
                writing = _first_column(other, query)
        except Exception as error:
            # A guess would either refuse a read, or let a write outlast its lock.
            logger.info("no second connection, so functions are looked up on the application's: %s", error)
            writing = _first_column(connection, query)
    if len(_can_write) >= FUNCTIONS_MAX:
        _can_write.clear()
    for name in unknown:
        _can_write[database, name] = name in writing
    return bool(writing)


def _first_column(connection: Any, query: str) -> set[str]:
    with closing(connection.cursor()) as cursor:
        cursor.execute(query)
        return {value for (value,) in cursor.fetchall()}
