"""Notices the writes of a Django connection, and the end of its transaction. The hooks run on the connection's thread.

Statements pass through Django's ``execute_wrappers``. Django has no hook for ``callproc()`` or ``copy()``, and none
that runs before a commit or after a rollback. So this module wraps the methods that create a connection's cursors and,
once a lock is involved, those that end its transaction. It does not modify any of Django's classes.
"""

from __future__ import annotations

import gc
import os
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import cache, partial
from typing import Any

from recipes._core.blocking.blocking_call import call, finish
from recipes._runtime.django_connections import awaits_commit, used_connections
from recipes.errors import SessionLostError
from recipes.locks.sql.block import Block, Enclosure, Record, Worker, current_blocks
from recipes.locks.sql.database import is_idle, may_write
from recipes.locks.sql.statement import Statement, parse
from recipes.locks.sql.transaction import Transaction

_ATTRIBUTE = "_recipes_lock_hooks"

_UNWRAPPED_METHODS = ("callproc", "copy", "copy_expert", "copy_from")
"""The methods of a cursor that can write, and that bypass ``execute_wrappers``."""

_COPIES_OUT = re.compile(r"\bTO\s+STDOUT\b", re.I)

_SQLITE_BUSY = 5


def observe_django() -> None:
    """Watch all present and future connections, if the process has imported Django's ORM."""
    if "django.db" in sys.modules:
        _listen()


@cache
def _listen() -> None:
    from django.db.backends.signals import connection_created

    connection_created.connect(_watch)
    # Django has no list of the connections that other threads have opened already, and an async block's queries may run
    # on any of those threads. So ask the garbage collector, once, for the objects that refer to a connection's class.
    base = getattr(sys.modules.get("django.db.backends.base.base"), "BaseDatabaseWrapper", None)
    if base is not None and (classes := _subclasses(base)):
        for found in gc.get_referrers(*classes):
            if type(found) in classes and vars(found).get("connection") is not None:
                _watch(found)


def _subclasses(base: type) -> list[type]:
    children: list[type] = base.__subclasses__()
    return [one for child in children for one in (child, *_subclasses(child))]


def watch_own_connections() -> None:
    """Watch the current thread's connections, which :func:`observe_django` does not find after ``gc.freeze()``."""
    for connection in used_connections():
        _watch(connection)


def _watch(connection: Any, **_: object) -> None:
    if _execute in connection.execute_wrappers:
        return
    # Put this wrapper at the front of the list, because Django removes the last wrapper when an `execute_wrapper()`
    # block ends.
    connection.execute_wrappers.insert(0, _execute)
    if connection.vendor != "sqlite":
        connection.make_cursor = partial(_make_cursor, connection.make_cursor)
        connection.make_debug_cursor = partial(_make_cursor, connection.make_debug_cursor)


def _execute(run: Callable[..., object], sql: object, values: object, is_many: bool, context: Any) -> object:
    _before_statement(context["connection"], sql)
    return run(sql, values, is_many, context)


def _make_cursor(make: Callable[[object], Any], driver_cursor: object) -> object:
    cursor = make(driver_cursor)
    kind: type = type(cursor)
    # Change the cursor's class instead of wrapping its methods. Wrappers stored on the instance would form a reference
    # cycle, so that only the garbage collector would free its rows.
    if (watched := _watched_class(kind)) is not None:
        cursor.__class__ = watched
    return cursor


@cache
def _watched_class(base: type) -> type | None:
    """Return a subclass of one of Django's cursor wrappers, which reports the calls of ``_UNWRAPPED_METHODS``.

    Return None for a proxy that another library has put in the wrapper's place.
    """
    from django.db.backends.utils import CursorWrapper

    if not issubclass(base, CursorWrapper):
        return None

    def watched(name: str, cursor: Any) -> Callable[..., object]:
        method = partial(getattr(base, name), cursor) if hasattr(base, name) else getattr(cursor.cursor, name)

        def run(*args: object, **kwargs: object) -> object:
            if not _COPIES_OUT.search(str(args[:1] or kwargs)):
                _before_statement(cursor.db, name)
            return method(*args, **kwargs)

        return run

    return type(base.__name__, (base,), {name: property(partial(watched, name)) for name in _UNWRAPPED_METHODS})


def _before_statement(connection: Any, sql: object) -> None:
    """Check and record a statement that runs in a lock's block. This is a hot path: every statement runs it."""
    blocks = current_blocks()
    hooks: ConnectionHooks | None = getattr(connection, _ATTRIBUTE, None)
    if blocks.innermost or blocks.lost or (hooks is not None and hooks.is_needed):
        hooks_of(connection).before_statement(sql, blocks)


def hooks_of(connection: Any) -> ConnectionHooks:
    """Return the hooks of a connection, and install them if it has none."""
    if not hasattr(connection, _ATTRIBUTE):
        setattr(connection, _ATTRIBUTE, ConnectionHooks(connection))
    hooks: ConnectionHooks = getattr(connection, _ATTRIBUTE)
    return hooks


class _Writes:
    """The writes under locks in one transaction. A block must not end before their commit, unless its lock is kept.

    Attributes:
        worker: The task or thread of the latest write.
    """

    def __init__(self, hooks: ConnectionHooks) -> None:
        self._hooks = hooks
        self.worker = Worker()

    def uncommitted(self, block: Block, record: Record) -> str | None:
        """See :class:`~recipes.locks.sql.block.Work`."""
        if not self._hooks.is_unprotected(self, block) or not block.has_waited_for(self.worker):
            return None
        return (
            "its block has written in a Django transaction that cannot keep this lock; begin and commit the "
            "transaction inside the lock, or take the lock with svc.lock after the transaction has begun"
        )


class ConnectionHooks:
    """Checks the statements, commits and rollbacks of one connection against the locks in use.

    Attributes:
        refusals: For each block in which the connection must not write, the message of the error.
    """

    def __init__(self, connection: Any) -> None:
        self.refusals: dict[object, str] = {}
        self._connection = connection
        self._transaction: Transaction | None = None
        self._writes: _Writes | None = None
        self._has_written = False
        _watch(connection)
        connection.rollback = partial(self._end, connection.rollback)
        connection.close = partial(self._end, connection.close)
        connection.commit = partial(self._commit, connection.commit, connection.rollback)
        connection.set_autocommit = partial(self._set_autocommit, connection.set_autocommit)

    @property
    def is_needed(self) -> bool:
        """Whether statements must be checked even outside any lock's block."""
        return bool(self.refusals) or self._transaction is not None

    def transaction(self) -> Transaction:
        """Return the object that tracks the locks of the connection's transaction, which must be open."""
        self._transaction = self._current() or Transaction()
        return self._transaction

    def _current(self) -> Transaction | None:
        """Return the tracked ``Transaction``, or None if there is none or it was inherited through a fork.

        A transaction is tracked only once it has used a lock.
        """
        transaction = self._transaction
        return transaction if transaction is not None and transaction.pid == os.getpid() else None

    def is_unprotected(self, writes: _Writes, block: Block) -> bool:
        """Return whether some writes are uncommitted, and their transaction does not keep a block's lock."""
        transaction = self._current()
        is_kept = transaction is not None and block.acquisition in transaction.blocks
        return writes is self._writes and not is_kept and not is_idle(self._connection.connection)

    def before_statement(self, sql: object, blocks: Enclosure) -> None:
        """Raise if a statement is a write that is not allowed, and otherwise record it."""
        for block in blocks.innermost:
            block.note_statement()
        refusal = _refusal_of(blocks.lost) or next(map(SessionLostError, self.refusals.copy().values()), None)
        if refusal is None and not awaits_commit(self._connection):
            return
        statement = parse(sql, self._connection.vendor)
        # Django does not see a commit by the driver, or by a statement.
        if self._writes is not None and is_idle(self._connection.connection):
            self._writes = None
        if not self._may_write(statement):
            return
        if refusal is not None:
            raise refusal
        self._has_written = True
        if (transaction := self._current()) is not None:
            transaction.note_write()
        if statement.commits:
            self._writes = None
            return
        for block in blocks.innermost:
            self._writes = self._writes or _Writes(self)
            self._writes.worker = Worker()
            block.record.work.setdefault(self._writes, set())

    def _may_write(self, statement: Statement) -> bool:
        connection = self._connection
        # Do not ask the database about functions if the transaction is broken or closed. That query would fail, and
        # Django rejects the statement anyway.
        if connection.needs_rollback or connection.connection is None:
            return statement.is_write
        with connection.wrap_database_errors:
            return may_write(statement, connection.vendor, connection.alias, connection.connection, self._connect)

    def _connect(self) -> closing[Any]:
        """Open a connection of the driver, outside Django's pool and without its signals."""
        return closing(self._connection.Database.connect(**self._connection.get_connection_params()))

    def _commit(self, commit: Callable[[], None], rollback: Callable[[], None]) -> None:
        transaction = self._current()
        try:
            if (refusal := _refusal_of(current_blocks().lost)) is not None:
                raise refusal
            if transaction is not None and transaction.has_locks:
                call(transaction.begin_commit)
        except BaseException:
            # Roll back here. Django does so only after a database error, and SQLite would commit the writes when
            # autocommit is turned on again.
            self._end(rollback)
            raise
        if transaction is not None and transaction.keeps_locks and self._connection.vendor == "sqlite":
            commit = partial(self._commit_on_sqlite, commit, transaction)
        self._end(commit)

    def _commit_on_sqlite(self, commit: Callable[[], None], transaction: Transaction) -> None:
        """Commit on SQLite. If readers block the commit, release the locks first, as the readers may wait for them.

        That is safe, because a commit that has found readers keeps SQLite's PENDING lock. The next holder therefore
        either waits for the commit before it reads, or is one of those readers, whose transaction cannot write.
        """
        driver = self._connection.connection
        (timeout_ms,) = driver.execute("PRAGMA busy_timeout").fetchone()
        driver.execute("PRAGMA busy_timeout = 0")
        try:
            return commit()
        except Exception as error:
            if getattr(error.__cause__, "sqlite_errorcode", None) != _SQLITE_BUSY:
                raise
        finally:
            driver.execute(f"PRAGMA busy_timeout = {timeout_ms}")
        finish(transaction.end())
        return commit()

    def _set_autocommit(self, change: Callable[..., None], autocommit: bool, *args: object, **kwargs: object) -> None:
        # Turning autocommit on commits the open transaction, except on PostgreSQL, where it is an error. Commit
        # explicitly, so that the commit hook runs.
        connection = self._connection
        if autocommit and self._has_written and connection.vendor != "postgresql" and not connection.in_atomic_block:
            connection.commit()
        change(autocommit, *args, **kwargs)

    def _end(self, end: Callable[[], None]) -> None:
        transaction = self._current()
        try:
            end()
        finally:
            self._has_written = False
            self._writes = None
            # Keep the `Transaction` object if a lock's block is still open, because that block continues in the
            # connection's next transaction.
            if transaction is None or not transaction.holders:
                self._transaction = None
            if transaction is not None and transaction.has_locks:
                # Wait for the release, so that the code after the transaction finds the locks free.
                finish(transaction.end())


def _refusal_of(blocks: Sequence[Block]) -> SessionLostError | None:
    stopped = (block for block in blocks if block.stops_caller() and not block.is_failure(sys.exception()))
    return next(map(Block.refusal, stopped), None)
