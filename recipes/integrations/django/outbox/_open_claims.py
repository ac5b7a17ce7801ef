"""Reports the statements and the commits of a Django connection to its open claims.

Django has no hook that runs before a commit, and ``on_commit`` is too late: the redelivery could find the claim, or the
process could die, before it is deleted. So this module wraps the methods that end a transaction, on each connection
object that has made a claim.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from recipes.integrations._outbox.open_claims import OpenClaims

_ATTRIBUTE = "_recipes_open_claims"


def open_claims_of(connection: Any) -> OpenClaims:
    """Return the open claims of a connection, which all inboxes share."""
    claims: OpenClaims | None = getattr(connection, _ATTRIBUTE, None)
    if claims is None:
        claims = OpenClaims()
        setattr(connection, _ATTRIBUTE, claims)
        _wrap(connection, claims)
    return claims


def _wrap(connection: Any, claims: OpenClaims) -> None:
    plain_commit, plain_rollback, plain_close = connection.commit, connection.rollback, connection.close

    def execute(run: Callable[..., object], sql: object, params: object, many: bool, context: dict[str, Any]) -> object:
        result = run(sql, params, many, context)
        claims.observe(sql, context["cursor"])
        return result

    def commit() -> None:
        connection.validate_no_atomic_block()
        try:
            claims.before_commit()
        except BaseException:
            # Roll back here, because atomic() rolls back a failed commit only after a database error.
            plain_rollback()
            raise
        plain_commit()

    def rollback() -> None:
        plain_rollback()
        claims.clear()

    def close() -> None:
        claims.clear()
        plain_close()

    # Insert this wrapper at the front of the list. Django pops the last wrapper when an application's execute_wrapper()
    # block ends, and could otherwise remove this one.
    connection.execute_wrappers.insert(0, execute)
    connection.commit, connection.rollback, connection.close = commit, rollback, close
