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
from collections.abc import Set
from contextlib import AbstractContextManager, closing, nullcontext
from functools import cache, partial
from typing import Any, NamedTuple
from weakref import ref

from recipes.locks.sql.block import Block, Read, Record, Worker, current_blocks, tick
from recipes.locks.sql.database import is_idle, may_write
from recipes.locks.sql.statement import Statement, parse

COMMIT_AFTER_LOCK = "commit_after_lock"
"""The execution option that allows an engine's, a connection's or a statement's writes to commit after the lock."""

_STATE = "_recipes_lock_state"
"""The name of the attribute that stores a ``_Transaction`` on a connection, and a ``_Session`` on a session.

Only the thread that uses a connection or a session changes that state, and the state is freed together with its owner.
"""

_SESSIONS = "_recipes_lock_sessions"
"""The name of a connection's attribute with weak references to its sessions. Only test fixtures have several."""


class _Change(NamedTuple):
    """A changed attribute of an ORM object. The attribute is "" if the object is new or deleted."""

    table: str
    object_id: int
    attribute: str


class _Transaction:
    """What has been done under locks in one transaction of a connection."""

    def __init__(self, transaction: Any) -> None:
        self.get: ref[Any] = ref(transaction)
        self._worker = Worker()
        self._exempt_until = 0
        """The tick of the latest statement that allows the blocks around it to end before the commit."""
        self._changed_at: dict[str, int] = {}
        """The tick of each table's latest uncommitted change."""
        self._savepoints: list[dict[str, int]] = []
        """What ``_changed_at`` was when each open savepoint began."""

    def record(self, block: Block, statement: Statement, sessions: list[_Session], *, may_outlast: bool) -> None:
        """Record a statement in the innermost block that it belongs to."""
        self._worker = Worker()
        if may_outlast:
            self._exempt_until = tick()
        for session in sessions:
            session.record_use(block, self)
        if self._exempt_until > block.began:
            return
        # Of the writes, only an INSERT counts as a read. An UPDATE or a DELETE makes other transactions wait.
        tables = statement.inserts_from if statement.tables_changed else statement.tables_read
        if first := {table for table in tables if Read(table, self._exempt_until) not in block.record.reads}:
            at = tick()
            block.tables_read |= first
            block.record.reads.update({Read(table, self._exempt_until): at for table in first})
            for session in sessions:
                session.note_pending(first, at)
        if statement.commits:
            return
        for table in statement.tables_changed & block.tables_read:
            pending = [made for session in sessions if (made := session.time_of_pending(table)) is not None]
            at = max(pending) if pending and table not in statement.inserts_from else tick()
            self._changed_at[table] = max(at, self._changed_at.get(table, 0))
            block.record.work.setdefault(self, set()).add(table)

    def follow(self, connection: Any, statement: Statement, sessions: list[_Session]) -> None:
        """Forget the changes that were committed without SQLAlchemy, or that a statement commits or rolls back."""
        if statement.commits or (self._changed_at and is_idle(connection.connection.driver_connection)):
            self.forget_changes()
            self._savepoints = [{} for _ in self._savepoints]
        if statement.savepoint == "savepoint":
            self._savepoints.append(self._changed_at.copy())
        elif statement.savepoint:
            before = self._savepoints.pop() if self._savepoints else {}
            if statement.savepoint == "rollback" or not any(session.is_in_savepoint for session in sessions):
                self._changed_at = before

    def forget_changes(self) -> None:
        """Record that the changes so far are committed or rolled back."""
        self._changed_at = {}

    def must_commit_in(self, block: Block) -> bool:
        """Return whether the updates that a block has made in this transaction have to be committed before it ends."""
        return self._exempt_until < block.began and block.has_waited_for(self._worker)

    def uncommitted(self, block: Block, record: Record) -> str | None:
        """See :class:`~recipes.locks.sql.block.Work`."""
        read_at = record.first_reads()
        changed_at = self._changed_at
        tables = [table for table in record.work[self] & read_at.keys() if read_at[table] < changed_at.get(table, 0)]
        transaction = self.get()
        if not tables or transaction is None or not transaction.is_valid or not self.must_commit_in(block):
            return None
        return None if _has_committed(transaction.connection) else _remedy(min(tables))


class _Session:
    """What has been done under locks in one session, whose changes reach the database only later.

    A block answers only for the changes that were made after it had read their table. Nothing reports a change, so the
    pending changes are noted when a block first uses the session, and when it first reads a table.
    """

    def __init__(self, session: Any) -> None:
        self._transactions: set[_Transaction] = set()
        self._session = ref(session)
        self._latest: _Transaction | None = None
        self._used_at = 0
        self._pending: dict[_Change, tuple[object, int]] = {}
        """The value of each noted change, and a tick before which it was made."""
        self._times_in_flush: dict[str, int | None] | None = None
        """During a flush, the results of :meth:`time_of_pending`."""

    @property
    def is_in_savepoint(self) -> bool:
        return (session := self._session()) is not None and session.in_nested_transaction()

    def record_use(self, block: Block, transaction: _Transaction) -> None:
        """Record that a block sends a statement through this session."""
        block.record.work.setdefault(self, set())
        if self._used_at < block.began and block.tables_read:
            self.note_pending(block.tables_read, self._beginning_of_new_users(block))
        self._used_at = tick()
        self._latest = transaction
        self._transactions.add(transaction)

    def _beginning_of_new_users(self, block: Block) -> int:
        """Return the tick at which the outermost open block that has not yet used this session began."""
        began = 0
        for outer in block.outwards() if self._used_at else ():
            if outer.began < self._used_at:
                break
            began = outer.began
        return began

    def note_pending(self, tables: Set[str], at: int) -> None:
        """Record that the pending changes of some tables were made before a tick, unless an earlier one is known."""
        for change, value in _unflushed(self._session(), tables).items():
            self._pending[change] = value, min(at, self._time_of(change, value))

    def _time_of(self, change: _Change, value: object) -> int:
        noted, at = self._pending.get(change, (..., 0))
        return at if noted is value else tick()

    def time_of_pending(self, table: str) -> int | None:
        """Return the tick of a table's latest pending change. Return None if it has none, or if none was noted."""
        if not self._pending:
            return None
        # A flush may send one statement for each object, and all of them stay pending until it ends. Examine each table
        # only once per flush, or the cost would be quadratic.
        known = {} if self._times_in_flush is None else self._times_in_flush
        if table not in known:
            changes = _unflushed(self._session(), {table})
            known[table] = max((self._time_of(change, value) for change, value in changes.items()), default=None)
        return known[table]

    def begin_flush(self) -> None:
        """Record that the session begins to send its pending changes."""
        self._times_in_flush = {}

    def end_flush(self) -> None:
        """Forget the noted changes that are no longer pending."""
        self._times_in_flush = None
        if self._pending:
            left = _unflushed(self._session(), {change.table for change in self._pending})
            self._pending = {change: noted for change, noted in self._pending.items() if change in left}

    def end_transaction(self) -> None:
        """Record that the session has committed or rolled back, and drop all references to its objects."""
        while self._transactions:
            self._transactions.pop().forget_changes()
        self._pending = {}

    def uncommitted(self, block: Block, record: Record) -> str | None:
        """See :class:`~recipes.locks.sql.block.Work`."""
        # Ask whether the block has waited first, because background work may be changing the session now.
        if not record.reads or self._latest is None or not self._latest.must_commit_in(block):
            return None
        read_at = record.first_reads()
        changes = _unflushed(self._session(), read_at.keys()).items()
        tables = [change.table for change, value in changes if read_at[change.table] < self._time_of(change, value)]
        return _remedy(min(tables)) if tables else None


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
    # A session may have begun its transaction before these listeners existed. SQLAlchemy has no public list of
    # sessions.
    for reference in orm.session._sessions.valuerefs():
        if (session := reference()) is not None and (transaction := session.get_transaction()) is not None:
            for connection, *_ in transaction._connections.copy().values():
                _after_session_begin(session, transaction, connection)


def _before_statement(_cursor: object, sql: str, *arguments: Any) -> None:
    """Check and record a statement that runs in a lock's block. This is a hot path: every statement runs it."""
    innermost, lost = current_blocks()
    if not (innermost or lost) or (context := arguments[-1]) is None:
        return
    connection = context.root_connection
    transaction = _transaction_of(connection)
    statement = parse(sql, connection.dialect.name)
    for block in lost:
        if _is_stopped(block, connection) and _may_write(statement, connection):
            _refuse(block, connection)
    for block in innermost:
        block.note_statement(transaction)
    if transaction is None:
        return
    sessions = [_state_of(session) for session in _sessions_of(connection)]
    transaction.follow(connection, statement, sessions)
    # A transaction that has used FOR UPDATE may commit after the lock, because the database itself makes the next
    # holder wait for those rows.
    may_outlast = statement.locks_rows or bool(context.execution_options.get(COMMIT_AFTER_LOCK))
    for block in innermost:
        transaction.record(block, statement, sessions, may_outlast=may_outlast)


def _transaction_of(connection: Any) -> _Transaction | None:
    """Return the state of a connection's open transaction. From now on, the connection's commits are checked."""
    if not hasattr(connection, _STATE):
        from sqlalchemy import event

        event.listen(connection, "commit", _before_commit)
    state: _Transaction | None = getattr(connection, _STATE, None)
    if (transaction := connection.get_transaction()) is None:
        state = None
    elif state is None or state.get() is not transaction:
        state = _Transaction(transaction)
    setattr(connection, _STATE, state)
    return state


def _sessions_of(connection: Any) -> list[Any]:
    return [session for reference in getattr(connection, _SESSIONS, ()) if (session := reference()) is not None]


def _state_of(session: Any) -> _Session:
    state: _Session | None = vars(session).get(_STATE)
    if state is None:
        state = vars(session)[_STATE] = _Session(session)
    return state


def _may_write(statement: Statement, connection: Any) -> bool:
    engine = connection.engine
    return may_write(statement, engine.name, engine.url, connection.connection, partial(_connect, connection))


def _connect(connection: Any) -> AbstractContextManager[Any]:
    """Open another connection of the driver, outside the engine's pool, which may be exhausted."""
    other = connection.engine.pool._invoke_creator(None)
    # An engine's `creator` may always return the same connection, which must stay open.
    return nullcontext(other) if other is connection.connection.dbapi_connection else closing(other)


def _before_commit(connection: Any) -> None:
    for block in current_blocks().lost:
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
        for block in current_blocks().lost:
            if _is_stopped(block, context.connection):
                raise block.refusal()


def _is_stopped(block: Block, connection: Any) -> bool:
    return not connection.invalidated and block.stops_caller(_transaction_of(connection))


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
    others = [other for other in _sessions_of(connection) if other is not session]
    setattr(connection, _SESSIONS, [ref(one) for one in (*others, session)])


def _after_session_transaction_create(session: Any, transaction: Any) -> None:
    # A flush runs in an inner transaction that is not a savepoint.
    is_flush = transaction.parent is not None and not transaction.nested
    if is_flush and (_STATE in vars(session) or current_blocks().innermost):
        _state_of(session).begin_flush()


def _after_session_transaction(session: Any, transaction: Any) -> None:
    if (state := vars(session).get(_STATE)) is None:
        return
    if transaction.parent is not None:
        state.end_flush()
    else:
        state.end_transaction()


def _unflushed(session: Any, tables: Set[str]) -> dict[_Change, object]:
    """Return the changes to some tables that a session's next flush will send, each with its new value."""
    from sqlalchemy import inspect

    changes: dict[_Change, object] = {}
    if session is None:
        return changes
    dirty = session.dirty
    objects = [*session.new, *session.deleted, *dirty]
    # A session can hold thousands of objects, so inspect each class only once.
    for kind in set(map(type, objects)):
        mapper: Any = inspect(kind)
        for table in (name for mapped in mapper.tables if (name := mapped.name.lower()) in tables):
            for one in (one for one in objects if type(one) is kind):
                state = inspect(one)
                names = [each.key for each in state.attrs if each.history.has_changes()] if one in dirty else [""]
                changes |= {_Change(table, id(one), name): state.dict.get(name) for name in names}
    return changes


def _has_committed(connection: Any) -> bool:
    """Return whether the writes so far are committed, although SQLAlchemy's transaction is open."""
    if is_idle(connection.connection.driver_connection):
        return True
    if connection.dialect.name == "sqlite":
        return False
    try:
        return bool(connection.dialect.detect_autocommit_setting(connection.connection.dbapi_connection))
    except (AttributeError, NotImplementedError):
        # SQLAlchemy has that method only since version 2.0.43, and not for every driver. If the mode is unknown, assume
        # autocommit, so that no false error is raised.
        return True
