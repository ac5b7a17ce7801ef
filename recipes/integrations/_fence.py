"""The fencing logic that the SQLAlchemy and Django integrations share.

The fence's table has a row for each lock or election, with the newest fencing token that the database has seen. A
transaction stores its holder's token there, which also locks the row until the transaction ends. So a former holder's
transaction either ends before the new holder's transaction reads anything, or finds a larger token and fails.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from recipes import HeldLock, HeldLocks, Leadership, sync
from recipes._runtime.wrapper import Wrapper
from recipes.errors import AcquireTimeoutError, SessionLostError
from recipes.integrations._outbox.rows import digest
from recipes.locks.exclusive_holds import exclusive_holds
from recipes.service.handlers.blocking_view import BlockingView, target_of

Fenced: TypeAlias = HeldLock | HeldLocks | Leadership | sync.HeldLock | sync.HeldLocks | sync.Leadership

_POSTGRESQL_LOCK_NOT_AVAILABLE = "55P03"
_MYSQL_LOCK_WAIT_TIMEOUT = 1205
_SQLITE_BUSY = 5


def store_tokens(held: Fenced, table: str, store: Callable[[str, int], bool]) -> None:
    """Store the token of each lock that ``held`` stands for, and raise ``SessionLostError`` if one is lost.

    Args:
        store: Takes the id of a row and a token. It locks the row, and returns False if the row has a larger token.

    Raises:
        AcquireTimeoutError: The database's lock timeout expired in ``store``.
    """
    inner = target_of(held) if isinstance(held, BlockingView) else Wrapper.unwrap(held)
    if not (by_name := exclusive_holds(inner)):
        raise TypeError(
            "held: expected the handle of an exclusive lock or a leadership, as in `with svc.lock(name) as held`, "
            f"not {held!r}"
        )
    for name, one in by_name.items():
        one.check()
        try:
            is_newest = store(digest(one.session.client.namespace.hex(), name), one.fencing_token)
        except Exception as error:
            if not _is_lock_timeout(error):
                raise
            raise AcquireTimeoutError(
                f"the fence of {name!r} was not passed within the database's lock timeout, because another transaction "
                "is still open; roll back, and try again"
            ) from error
        # Check the lock again, because `store` may have waited a long time for the row.
        one.check()
        if not is_newest:
            raise SessionLostError(
                f"a later holder of {name!r} has used the database; if the store was replaced by an empty one instead, "
                f"stop all holders and run DELETE FROM {table}"
            )


def _is_lock_timeout(error: BaseException | None) -> bool:
    """Return whether an ORM's error, or the driver's error that has caused it, reports a lock timeout."""
    if error is None:
        return False
    return (
        _POSTGRESQL_LOCK_NOT_AVAILABLE in (getattr(error, "sqlstate", None), getattr(error, "pgcode", None))
        or error.args[:1] == (_MYSQL_LOCK_WAIT_TIMEOUT,)
        or getattr(error, "sqlite_errorcode", None) == _SQLITE_BUSY
        or _is_lock_timeout(error.__cause__)
    )
