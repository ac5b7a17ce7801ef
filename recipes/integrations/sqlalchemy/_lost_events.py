"""Warns of an event that was published after the session's transaction, and that nothing commits.

Such a call is in a new transaction, which it or a read of an expired attribute has begun. That is legal, since the
caller may commit it later, so only its end shows the mistake. Two ends are reported:

- The session is garbage-collected, or the process exits, while the transaction is open.
- The session had committed before, has changed no object since, and is closed without an exception. In every other
  case, ``close()`` is an ordinary way to roll back.

A listener for ``do_orm_execute`` would also show other writes, but with SQLAlchemy 2.0 it makes the application's
queries fail if they combine ``yield_per`` and ``selectinload``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable
from weakref import WeakKeyDictionary, WeakSet, finalize

from sqlalchemy import Connection, event
from sqlalchemy.ext.asyncio import AsyncSession, async_session
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from recipes._runtime.loggers import get_logger
from recipes.integrations._outbox.rows import Envelope, Row
from recipes.integrations.sqlalchemy._flushes import binds_of

logger = get_logger("recipes.outbox")

_unchanged_since_commit: WeakSet[Session] = WeakSet()
_watches: WeakKeyDictionary[Session, _Watch] = WeakKeyDictionary()


@event.listens_for(Session, "after_commit")
def _note_commit(session: Session) -> None:
    """Record a commit. This listens to all sessions, because a session may commit before the outbox first sees it."""
    # Ignore the release of a savepoint. SQLAlchemy fires this event for that too, although nothing is committed.
    if not session.in_nested_transaction():
        _unchanged_since_commit.add(session)


@event.listens_for(Session, "after_flush")
def _note_flush(session: Session, _context: object) -> None:
    """Record a flush. This listens to all sessions, as a flush listener that publishes cannot add another listener."""
    _unchanged_since_commit.discard(session)


def warn_if_never_committed(session: Session, row: Row) -> None:
    """Watch the transaction in which a row was inserted."""
    transaction = session.get_transaction()
    if transaction is None or transaction.origin is not SessionTransactionOrigin.AUTOBEGIN:
        return
    if any(isinstance(bind, Connection) for bind in (session.bind, *binds_of(session).values())):
        # Do not watch a session that is bound to a connection, because the connection's owner can commit without the
        # session.
        return
    if session not in _watches:
        _watches[session] = _Watch(session)
    _watches[session].start(session, row)


class _Watch:
    """Follows the transactions of one session. It has no reference to the session, which must remain collectable."""

    def __init__(self, session: Session) -> None:
        self._report: finalize[[str, int], Session] | None = None
        self._is_close_a_mistake = False
        self._observes_close = False
        # This flag is used only for an AsyncSession.
        self._was_closed_without_exception = False
        for name in ("after_attach", "after_commit", "after_rollback"):
            event.listen(session, name, self._allow_close)
        event.listen(session, "after_transaction_end", self._on_end)

    def start(self, session: Session, row: Row) -> None:
        """Watch the current transaction, unless this is not its first row."""
        if self._report is not None:
            return
        self._report = finalize(session, _warn, row.envelope, os.getpid())
        self._is_close_a_mistake = True
        self._was_closed_without_exception = False
        owner = async_session(session)
        if owner is not None and session in _unchanged_since_commit and not self._observes_close:
            self._observe_close(owner)

    def _observe_close(self, session: AsyncSession) -> None:
        """Note any active exception when ``close()`` is called. The close runs in another task, which cannot see it."""
        close = session.close

        def observed_close() -> Awaitable[None]:
            self._was_closed_without_exception = sys.exception() is None
            return close()

        vars(session)["close"] = observed_close
        self._observes_close = True

    def _allow_close(self, *_: object) -> None:
        self._is_close_a_mistake = False

    def _on_end(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is not None or self._report is None:
            return
        is_blocking = async_session(session) is None
        has_no_exception = sys.exception() is None if is_blocking else self._was_closed_without_exception
        if self._is_close_a_mistake and session in _unchanged_since_commit and has_no_exception:
            self._report()
        self._report.detach()
        self._report = None


def _warn(envelope: str, pid: int) -> None:
    # Do not warn in a forked child, because the parent may still commit the transaction.
    if pid != os.getpid():
        return
    destination = Envelope.decode(envelope)
    logger.warning(
        "the outbox's row for the %s %r is lost, because its session began a transaction that nothing committed: "
        "publish and enqueue inside the session's block and before its commit, or call commit() afterwards",
        destination.kind,
        destination.name,
    )
