"""A transactional outbox and inbox for SQLAlchemy, on PostgreSQL, MariaDB and SQLite."""

from recipes.routing.extras import requires_extra

with requires_extra("sqlalchemy"):
    from recipes.integrations.sqlalchemy._inbox import AsyncInbox, Inbox
    from recipes.integrations.sqlalchemy._outbox import AsyncOutbox, Outbox

__all__ = ["AsyncInbox", "AsyncOutbox", "Inbox", "Outbox"]
