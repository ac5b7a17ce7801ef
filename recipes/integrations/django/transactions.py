"""Holds a job back until the caller's database transactions have committed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any


def open_transactions() -> list[Any]:
    """Return this thread's connections that are in ``atomic()``, and will commit at its end."""
    from django.db import connections

    # Without autocommit, Django may never run a commit hook.
    return [one for one in connections.all(initialized_only=True) if one.in_atomic_block and one.commit_on_exit]


def after_commit(connections: Sequence[Any], action: Callable[[], None]) -> None:
    """Call ``action`` once all of the connections have committed. A rollback on any, even to a savepoint, drops it."""
    remaining = len(connections)

    def committed() -> None:
        nonlocal remaining
        remaining -= 1
        if not remaining:
            action()

    for connection in connections:
        connection.on_commit(committed, robust=True)  # otherwise an exception would skip all later hooks
