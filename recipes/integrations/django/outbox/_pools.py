"""Keeps a forked child from using the pooled connections of its parent, and a failed connection out of the pool.

Django's connections belong to a thread, so background work opens new ones in a child. The exception is PostgreSQL's
``pool`` option, whose pool all threads share. A child inherits its connections, but not the threads that add new ones.
"""

from __future__ import annotations

import sys

from django.db.backends.base.base import BaseDatabaseWrapper

from recipes._runtime.event_loops.forking import after_fork_in_child, keep

_aliases: set[str] = set()


def replace_pool_after_fork(using: str) -> None:
    """Let each forked child create a pool of its own for the database with this alias."""
    _aliases.add(using)


def discard_if_pooled(connection: BaseDatabaseWrapper) -> None:
    """Close a failed connection, which may lead to a demoted primary, so that the pool replaces it.

    The thread of a failed operation exits and calls Django's ``close()``, which only returns a pooled connection.
    """
    if connection.connection is not None and getattr(connection, "pool", None) is not None:
        connection.connection.close()


def _forget_pools() -> None:
    backend = sys.modules.get("django.db.backends.postgresql.base")
    if backend is None:
        return
    # Remove the pools directly, because Django's close_pool() would close the parent's connections.
    pools = backend.DatabaseWrapper._connection_pools
    for alias in _aliases & pools.keys():
        keep(pools.pop(alias))


after_fork_in_child(_forget_pools)
