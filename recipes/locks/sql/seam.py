"""What the locks know about SQL. A lock calls :func:`new_acquisition` when it acquires, and then :func:`begin_block`.

An acquisition cannot see the transactions of another thread. So the blocking API first calls :func:`note_transactions`
on its caller's thread, and a service's async lock first calls :func:`for_callers_transaction`.

A process without an ORM pays only for lookups in ``sys.modules``.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from recipes.client.client import Client
from recipes.client.session import Session
from recipes.locks.acquisition import Acquisition
from recipes.locks.fencing import HeldObject
from recipes.locks.sql import async_to_sync
from recipes.locks.sql.block import Block as Block
from recipes.locks.sql.django_hooks import observe_django, watch_own_connections
from recipes.locks.sql.kept_acquisition import Caller, KeptAcquisition, django_caller
from recipes.locks.sql.sqlalchemy_hooks import COMMIT_AFTER_LOCK as COMMIT_AFTER_LOCK
from recipes.locks.sql.sqlalchemy_hooks import observe_sqlalchemy


def new_acquisition(
    lock: object, client: Client, shared: Session | None, ttl: int, *, names: Sequence[bytes], is_exclusive: bool
) -> Acquisition:
    """Return an acquisition for a lock. If the caller is in a Django transaction, that transaction may keep it.

    Args:
        names: The names that a transaction can keep. A semaphore has none.
    """
    caller = django_caller.get()
    if caller is None or caller.lock is not lock or not names:
        return Acquisition(client, shared, ttl)
    return KeptAcquisition(client, shared, ttl, caller=caller, names=names, is_exclusive=is_exclusive)


def begin_block(what: str, held: HeldObject, acquisition: Acquisition, *, stops_writes: bool) -> Block | None:
    """Begin to observe the statements of a ``with`` block. Return None if the process has imported no ORM."""
    if not install_hooks():
        return None
    return Block(what, held, acquisition, stops_writes=stops_writes, prepare_thread=watch_own_connections)


def install_hooks() -> bool:
    """Install the hooks for the ORMs that the process has imported, and return whether there is any. Idempotent.

    Every block does this. A lock or a service also does it when it is created, usually before any thread sends
    statements: SQLAlchemy fails a statement if a listener is added while the listeners of the same event are running.
    """
    if "django.db" not in sys.modules and "sqlalchemy.engine" not in sys.modules:
        return False
    observe_django()
    observe_sqlalchemy()
    return True


def note_transactions(lock: object) -> None:
    """Record the calling thread's transactions for a blocking acquisition. Call this just before acquiring."""
    if "django.db" in sys.modules:
        django_caller.set(Caller.on_this_thread(lock))


async def for_callers_transaction(lock: Any, label: str) -> Any:
    """Return the async context manager that holds a lock for the current task. That is usually the lock itself."""
    return await async_to_sync.context_manager_for(lock, label) if "django.db" in sys.modules else lock
