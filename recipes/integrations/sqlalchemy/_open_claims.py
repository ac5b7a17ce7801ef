"""Reports the statements and the commits of a SQLAlchemy connection to its open claims."""

from __future__ import annotations

from sqlalchemy import Connection, event

from recipes.integrations._outbox.open_claims import OpenClaims

_ATTRIBUTE = "_recipes_open_claims"
"""The claims refer to their connection, so a weak dictionary would keep an abandoned one out of its pool forever."""


def open_claims_of(connection: Connection) -> OpenClaims:
    """Return the open claims of a connection, which all inboxes share."""
    claims: OpenClaims | None = getattr(connection, _ATTRIBUTE, None)
    if claims is None:
        claims = OpenClaims()
        setattr(connection, _ATTRIBUTE, claims)
        _listen(connection, claims)
    return claims


def _listen(target: Connection, claims: OpenClaims) -> None:
    def after_execute(_connection: Connection, cursor: object, statement: str, *_: object) -> None:
        claims.observe(statement, cursor)

    def before_commit(connection: Connection, *_: object) -> None:
        try:
            claims.before_commit()
        except BaseException:
            # Discard the connection to roll the transaction back, because SQLAlchemy sends no ROLLBACK after a failed
            # commit.
            connection.invalidate()
            raise

    def before_rollback(*_: object) -> None:
        claims.clear()

    event.listen(target, "after_cursor_execute", after_execute)
    for name in ("commit", "prepare_twophase", "commit_twophase"):
        event.listen(target, name, before_commit)
    for name in ("rollback", "rollback_twophase"):
        event.listen(target, name, before_rollback)
