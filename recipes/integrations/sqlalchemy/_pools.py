"""Keeps a forked child from using the pooled connections of its parent.

Processes that share a connection read each other's responses, and commit each other's transactions. The relay uses the
pool as soon as a worker starts, so it would take the connection that ``create_all`` left there in every worker.
"""

from __future__ import annotations

from weakref import WeakSet

from sqlalchemy import Dialect, Engine

from recipes.client.event_loops.forking import after_fork_in_child, keep

_replaced: WeakSet[Dialect] = WeakSet()
"""The engines that have got a new pool in this process. Engines that share a pool also share a dialect."""

after_fork_in_child(_replaced.clear)


def replace_inherited_pool(engine: Engine) -> None:
    """Give an engine an empty pool, once in each process. The old pool's connections stay open for the parent."""
    if engine.dialect not in _replaced:
        keep(engine.pool)
        engine.dispose(close=False)
        _replaced.add(engine.dialect)
