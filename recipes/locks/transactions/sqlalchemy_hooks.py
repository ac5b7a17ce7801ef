"""Reports SQLAlchemy's statements and commits to the lock blocks in which they run, using its public events.

Unlike with Django, a lock is not kept until the commit. That could deadlock: FastAPI commits on one of its 40 threads,
and all of them may be waiting for that lock. So a block that has read a table and then changed it must commit before it
ends.

A test's fixture may wrap everything in a transaction that never commits. Therefore the end of a session's transaction
counts as a commit, and so does the release of a savepoint that no session has begun.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

from recipes.locks.transactions.block import Block, current_blocks
from recipes.locks.transactions.sql_text import Statement, parse

COMMIT_AFTER_LOCK = "commit_after_lock"
"""The execution option that allows an engine's, a connection's or a statement's writes to commit after the lock."""

_sessions: WeakKeyDictionary[Any, list[ref[Any]]] = WeakKeyDictionary()
"""The sessions that use each connection. Only the connection of a test fixture has several."""

_flushes: WeakKeyDictionary[Any, object] = WeakKeyDictionary()
"""For each session that is flushing, an object that identifies that flush."""

_watched_connections: WeakSet[Any] = WeakSet()
"""The connections that a block has used, and whose commits are therefore checked."""


class _Change(NamedTuple):
    """A changed attribute of an ORM object. The attribute is "" if the object is new or deleted."""

    table: str
    object_id: int
    attribute: str


@dataclass
class _Use:
    """What a block has done in one transaction.

    Attributes:
        worker: The task or thread of the latest statement.
        is_early: Whether the block first used the transaction before the block's holder was cancelled.
        updated: The tables that the block has first read, and then changed in this transaction.
        savepoints: What ``updated`` was when each open savepoint began.
        examined: For each table, the flush in which its pending changes were last examined.
    """

    worker: object
    is_early: bool
    may_outlast: bool = False
    updated: frozenset[str] = frozenset()
    savepoints: list[frozenset[str]] = field(default_factory=list)
    sessions: WeakSet[Any] = field(default_factory=WeakSet)
    examined: dict[str, object] = field(default_factory=dict)

    def follow_savepoints(self, code: str) -> None:
        if code.startswith("savepoint "):
            self.savepoints.append(self.updated)
        elif code.startswith(("release ", "rollback to ")):
            before = self.savepoints.pop() if self.savepoints else frozenset()
            if code.startswith("rollback") or not any(session.in_nested_transaction() for session in self.sessions):
                self.updated = before


class _Observer:
    """Tracks the tables that one block has read and changed through SQLAlchemy."""

    def __init__(self, block: Block) -> None:
        self._block = block
        self._read: set[str] = set()
        self._earlier_changes: dict[_Change, object] = {}
        """The changes that were already pending when the block first read their table or used their session."""
        self._latest_uses: WeakKeyDictionary[Any, _Use] = WeakKeyDictionary()
        """The block's latest use of each session."""
        self.uses: WeakKeyDictionary[Any, _Use] = WeakKeyDictionary()
        """The block's use of each transaction."""

    def record(self, connection: Any, statement: Statement, *, may_outlast: bool) -> None:
        if (transaction := connection.get_transaction()) is None:
            return
        worker = self._block.worker()
        if (use := self.uses.get(transaction)) is None:
            use = self.uses[transaction] = _Use(worker, is_early=not self._block.is_cancelled)
        use.worker = worker
        use.may_outlast |= may_outlast
        for session in filter(None, (reference() for reference in _sessions.get(connection, ()))):
            if self._read and session not in self._latest_uses:
                self._earlier_changes |= _unflushed([session], self._read)
            use.sessions.add(session)
            self._latest_uses[session] = use
        use.follow_savepoints(statement.code)
        if use.may_outlast:
            return
        if statement.tables_changed:
            use.updated |= self._without_earlier_changes(use, statement.tables_changed & self._read)
        elif tables := statement.tables_read - self._read:
            self._read |= tables
            self._earlier_changes |= _unflushed(use.sessions, tables)

    def _without_earlier_changes(self, use: _Use, tables: set[str]) -> set[str]:
        """Leave out each table whose pending changes were all made before the block read that table."""
        if not self._earlier_changes:
            return tables
        # A flush may send one statement for each object, and all of them stay pending until it ends. Examine each table
        # only once per flush, or the cost would be quadratic.
        if flush := next(filter(None, map(_flushes.get, use.sessions)), None):
            tables = {table for table in tables if use.examined.get(table) is not flush}
            use.examined |= dict.fromkeys(tables, flush)
        if not tables:
            return tables
        flushing = _unflushed(use.sessions, tables)
        return tables.difference(change.table for change in flushing) | self._tables_of_own(flushing)

    def _tables_of_own(self, changes: dict[_Change, object]) -> set[str]:
        earlier = self._earlier_changes
        return {change.table for change, value in changes.items() if earlier.get(change, ...) is not value}

    def end_session_transaction(self, session: Any) -> None:
        # Clear the uncommitted updates of each transaction that this session has used. If this session began before the
        # listeners were added, its connection is unknown, so also clear every transaction that has no known session.
        # That is not done if this session is bound to an engine, because its connection's transaction ends with it.
        is_known = session in self._latest_uses
        for use in list(self.uses.values()):
            if session in use.sessions or not (is_known or use.sessions or _is_bound_to_engine(session)):
                use.updated = frozenset()

    def uncommitted(self) -> str | None:
        flushed = [
            (use, use.updated)
            for transaction, use in list(self.uses.items())
            if use.updated and transaction.is_valid and not _commits_each_statement(transaction.connection)
        ]
        for use, tables in flushed:
            if self._must_commit(use):
                return _remedy(min(tables))
        for session, use in list(self._latest_uses.items()):
            if self._must_commit(use) and (unflushed := self._tables_of_own(_unflushed([session], self._read))):
                return _remedy(min(unflushed))
        return None

    def _must_commit(self, use: _Use) -> bool:
        return not use.may_outlast and self._block.has_waited_for(use.worker)


def _remedy(table: str) -> str:
    return (
        f"its block has read and changed the table {table}; begin and commit the transaction inside the lock, as in "
        "`with svc.lock(name), session.begin():`, or set the execution option "
        f"{COMMIT_AFTER_LOCK}=True if the lock does not protect that table"
    )


def observe_sqlalchemy() -> None:
    """Add the listeners for the parts of SQLAlchemy that the process has imported."""
    if "sqlalchemy.engine" in sys.modules and _listen_to_engines() and "sqlalchemy.orm" in sys.modules:
        _listen_to_sessions()


@cache
def _listen_to_engines() -> bool:
    from sqlalchemy import __version__, engine, event

    if __version__.startswith(("0.", "1.")):
        return False
    # Listen to the dialect's events, because a listener for the engine's events would slow every transaction down far
    # more.
    for name in ("do_execute", "do_executemany", "do_execute_no_params"):
        event.listen(engine.Engine, name, _before_statement)
    event.listen(engine.Engine, "handle_error", _after_error)
    return True


@cache
def _listen_to_sessions() -> None:
    from sqlalchemy import event, orm

    event.listen(orm.Session, "after_begin", _after_session_begin)
    event.listen(orm.Session, "after_transaction_create", _after_session_transaction_create)
    event.listen(orm.Session, "after_transaction_end", _after_session_transaction)


def _observer_of(block: Block) -> _Observer:
    observer: _Observer = block.observers.get(_Observer) or block.observers.setdefault(_Observer, _Observer(block))
    return observer


def _before_statement(_cursor: object, sql: str, *arguments: Any) -> None:
    """Check and record a statement that runs in a lock's block. This is a hot path: every statement runs it."""
    if not (blocks := current_blocks()) or (context := arguments[-1]) is None:
        return
    connection = context.root_connection
    if connection not in _watched_connections:
        from sqlalchemy import event

        event.listen(connection, "commit", _before_commit)
        _watched_connections.add(connection)
    statement = parse(sql)
    # A transaction that has used FOR UPDATE may commit after the lock, because the database itself makes the next
    # holder wait for those rows.
    may_outlast = statement.locks_rows or bool(context.execution_options.get(COMMIT_AFTER_LOCK))
    database = connection.dialect.name, connection.engine.url, connection.connection.cursor
    for block in blocks:
        if _is_stopped(block, connection) and statement.may_write(*database):
            _refuse(block, connection)
        block.note_statement()
        _observer_of(block).record(connection, statement, may_outlast=may_outlast)


def _before_commit(connection: Any) -> None:
    for block in current_blocks():
        if _is_stopped(block, connection):
            try:
                _refuse(block, connection)
            except BaseException:
                # Roll back here, because SQLAlchemy sends no ROLLBACK after a failed commit. The connection's next
                # commit would otherwise include these writes.
                try:
                    connection.connection.rollback()
                except connection.dialect.loaded_dbapi.Error as error:
                    # The connection is broken, so keep it out of the pool. Closing it also ends its transaction.
                    connection.invalidate(error)
                raise


def _after_error(context: Any) -> None:
    """Raise ``SessionLostError`` in place of the error of a lost block's broken connection.

    A holder that was frozen may have lost both its lock and, to the database's idle timeout, its connection. The
    failure of its rollback would then replace the ``SessionLostError`` or the cancellation that ends the block.
    """
    # SQLAlchemy also reports a cancellation as a disconnect, but without a `sqlalchemy_exception`.
    is_broken = context.is_disconnect and context.sqlalchemy_exception is not None
    if is_broken and context.connection is not None:
        for block in current_blocks():
            if _is_stopped(block, context.connection):
                raise block.refusal()


def _is_stopped(block: Block, connection: Any) -> bool:
    if not block.is_lost or connection.invalidated:
        return False
    transaction = connection.get_transaction()
    use = None if transaction is None else _observer_of(block).uses.get(transaction)
    return block.stops_caller(is_early_transaction=use is not None and use.is_early)


def _refuse(block: Block, connection: Any) -> None:
    """Raise the error for a write after the lock's loss, unless the caller is handling an exception of the block."""
    if block.is_failure(sys.exception()):
        return
    if not connection.dialect.is_async:
        raise block.refusal()

    # Check again in the task, because this listener runs in a greenlet, which does not see the exception that its task
    # is handling.
    async def refuse_in_task(_driver: object) -> None:
        if not block.is_failure(sys.exception()):
            # Cancel the lock's holder and yield, so that the cancellation is raised here. Otherwise it would be raised
            # later, and interrupt the code that records the failure.
            block.cancel_holder()
            await asyncio.sleep(0)
            raise block.refusal()

    connection.connection.dbapi_connection.run_async(refuse_in_task)


def _after_session_begin(session: Any, _transaction: object, connection: Any) -> None:
    earlier = _sessions.get(connection, ())
    _sessions[connection] = [*(other for other in earlier if other() not in (None, session)), ref(session)]


def _after_session_transaction_create(session: Any, transaction: Any) -> None:
    # A flush runs in an inner transaction that is not a savepoint.
    if transaction.parent is not None and not transaction.nested:
        _flushes[session] = object()


def _after_session_transaction(session: Any, transaction: Any) -> None:
    if transaction.parent is None:
        for block in current_blocks():
            _observer_of(block).end_session_transaction(session)
    else:
        _flushes.pop(session, None)


def _is_bound_to_engine(session: Any) -> bool:
    from sqlalchemy import Engine

    return isinstance(session.bind, Engine)


def _unflushed(sessions: Iterable[Any], tables: set[str]) -> dict[_Change, object]:
    """Return the changes to some tables that the sessions' next flushes will send, each with its new value."""
    from sqlalchemy import inspect

    changes: dict[_Change, object] = {}
    for session in sessions:
        dirty = session.dirty
        objects = [*session.new, *session.deleted, *dirty]
        # A session can hold thousands of objects, so inspect each class only once.
        for kind in set(map(type, objects)):
            mapper: Any = inspect(kind)
            for table in tables & {mapped.name.lower() for mapped in mapper.tables}:
                for one in (one for one in objects if type(one) is kind):
                    state = inspect(one)
                    names = [each.key for each in state.attrs if each.history.has_changes()] if one in dirty else [""]
                    changes |= {_Change(table, id(one), name): state.dict.get(name) for name in names}
    return changes


def _commits_each_statement(connection: Any) -> bool:
    """Return whether the writes so far are committed, because the driver is in autocommit mode."""
    if connection.dialect.name == "sqlite":
        return not getattr(connection.connection.driver_connection, "in_transaction", True)
    try:
        return bool(connection.dialect.detect_autocommit_setting(connection.connection.dbapi_connection))
    except (AttributeError, NotImplementedError):
        # SQLAlchemy has that method only since version 2.0.43, and not for every driver. If the mode is unknown, assume
        # autocommit, so that no false error is raised.
        return True
