"""What a session's flushes have changed, and where it sends them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, event, inspect
from sqlalchemy.orm import Mapper, Session, SessionTransaction, object_mapper

Bind: TypeAlias = Engine | Connection

_changed: WeakKeyDictionary[SessionTransaction, set[Mapper[Any]]] = WeakKeyDictionary()
"""The mappers of the objects that each transaction or savepoint has flushed. Only sessions with ``binds`` are here."""


def binds_of(session: Session) -> Mapping[Any, Bind]:
    """Return a session's ``binds``, which are private before SQLAlchemy 2.1."""
    attributes = vars(session)
    binds: Mapping[Any, Bind] = attributes.get("_Session__binds") or getattr(session, "binds", {})
    return binds


@contextmanager
def as_in_flush(session: Session) -> Iterator[None]:
    """Have ``get_bind`` choose as it does during a flush. SQLAlchemy's recipe for replicas reads this attribute."""
    was_flushing = session._flushing
    session._flushing = True
    try:
        yield
    finally:
        session._flushing = was_flushing


@contextmanager
def reading_own_writes(session: Session) -> Iterator[None]:
    """Send a block's queries to the connections of the session's flushes, since a replica lacks their changes.

    A query cannot name its bind, because the application's ``get_bind`` need not accept that argument. So this hides
    the statement from that method, which then gets what a flush passes.
    """
    get_bind = session.get_bind
    attributes = vars(session)
    replaced = attributes.get("get_bind")

    def get_bind_of_flush(mapper: Any = None, clause: Any = None, **options: Any) -> Bind:
        # A call without a mapper is for a statement that an event listener runs, so pass it on unchanged.
        if mapper is None:
            return get_bind(clause=clause, **options)
        return get_bind(inspect(mapper).base_mapper, **options)

    attributes["get_bind"] = get_bind_of_flush
    try:
        with as_in_flush(session):
            yield
    finally:
        del attributes["get_bind"]
        if replaced is not None:
            attributes["get_bind"] = replaced


def changed_binds(session: Session) -> set[Bind]:
    """Return the binds of the objects that the current transaction has flushed, or is flushing."""
    mappers: set[Mapper[Any]] = set()
    transaction = session.get_nested_transaction() or session.get_transaction()
    while transaction is not None:
        mappers.update(_changed.get(transaction, ()))
        transaction = transaction.parent
    with as_in_flush(session):
        return {session.get_bind(mapper) for mapper in mappers}


@event.listens_for(Session, "before_flush", insert=True)
@event.listens_for(Session, "after_flush", insert=True)
def note_changes(session: Session, *_: object) -> None:
    """Record the mappers of a flush, so that a publish need not visit all the objects of its transaction.

    This runs before the application's listeners, which may publish. It runs again after the flush, because those
    listeners may also have changed further objects.
    """
    transaction = session.get_nested_transaction() or session.get_transaction()
    if transaction is not None and binds_of(session):
        pending = (*session.new, *session.dirty, *session.deleted)
        _changed.setdefault(transaction, set()).update(object_mapper(one).base_mapper for one in pending)


@event.listens_for(Session, "after_commit")
def _keep_changes_of_savepoint(session: Session) -> None:
    """Pass a released savepoint's changes to its parent. After a rollback, they are forgotten with the savepoint."""
    savepoint = session.get_nested_transaction()
    if savepoint is not None and savepoint.parent is not None and savepoint in _changed:
        _changed.setdefault(savepoint.parent, set()).update(_changed[savepoint])
