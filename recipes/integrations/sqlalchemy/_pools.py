"""Keeps the application's connection pool usable after a fork, a failure and a stop.

Processes that share a connection read each other's responses, and commit each other's transactions. The relay uses the
pool as soon as a worker starts, so it would take the connection that ``create_all`` left there in every worker.

A connection on which background work has failed is closed. After a switchover it may lead to the demoted primary, which
responds to a ping but rejects every write.

An application may dispose of its engine before the service has stopped, and background work then opens a connection
that nothing would close. An async driver's connection would also outlive its event loop. So a stop empties a pool that
has only connections which background work has opened.

An in-memory SQLite database ends with its last connection, so its connections are never closed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from contextvars import Context
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Dialect, Engine, Pool, QueuePool

from recipes._runtime.event_loops.forking import after_fork_in_child, keep

_IS_IN_MEMORY = "recipes_is_in_memory"

_replaced: WeakSet[Dialect] = WeakSet()
"""The engines that have got a new pool in this process. Engines that share a pool also share a dialect."""

_opened: WeakKeyDictionary[Pool, int] = WeakKeyDictionary()
"""How many connections background work has added to each pool."""

after_fork_in_child(_replaced.clear)


def replace_inherited_pool(engine: Engine) -> None:
    """Give an engine an empty pool, once in each process. The old pool's connections stay open for the parent."""
    if engine.dialect not in _replaced:
        keep(engine.pool)
        engine.dispose(close=False)
        _replaced.add(engine.dialect)


@contextmanager
def borrow_connection(engine: Engine) -> Iterator[Connection]:
    """Yield a connection for background work. If the block fails, close it instead of returning it to the pool."""
    pool = engine.pool
    is_added = isinstance(pool, QueuePool) and not pool.checkedin()
    with engine.connect() as connection:
        may_close = not _is_in_memory(connection)
        if is_added and may_close:
            _opened[pool] = _opened.get(pool, 0) + 1
        try:
            yield connection
        except Exception as error:
            if may_close:
                connection.invalidate(error)
            raise


def query_new_connection(engine: Engine, query: str) -> Sequence[Any]:
    """Run a query on a new connection outside the pool, with the engine's settings and listeners. Return its row."""

    def run() -> Sequence[Any]:
        pool = engine.pool.recreate()
        try:
            with Connection(engine, pool.connect()) as connection:
                return connection.exec_driver_sql(query).one()
        finally:
            pool.dispose()

    # Run in an empty context, as the relay does, because an event listener may select a tenant from a context variable.
    return Context().run(run)


def close_opened_connections(engine: Engine) -> None:
    """Empty an engine's pool, unless the application is using it or has opened connections in it."""
    pool = engine.pool
    if isinstance(pool, QueuePool) and not pool.checkedout() and 0 < pool.checkedin() <= _opened.get(pool, 0):
        engine.dispose()


def _is_in_memory(connection: Connection) -> bool:
    """Ask SQLite, since a URL has several ways to name such a database, and a ``creator`` may ignore the URL."""
    if connection.dialect.name != "sqlite":
        return False
    if _IS_IN_MEMORY not in connection.info:
        with closing(connection.connection.cursor()) as cursor:
            cursor.execute("PRAGMA database_list")
            _, _, file = cursor.fetchall()[0]
        connection.info[_IS_IN_MEMORY] = not os.path.exists(file)
    return bool(connection.info[_IS_IN_MEMORY])
