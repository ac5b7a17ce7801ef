"""A transactional outbox and inbox, and a fence, for SQLAlchemy, on PostgreSQL, MariaDB and SQLite.

Start with ``_outbox.py``.
"""

from recipes.discovery.routing.extras import requires_extra

with requires_extra("sqlalchemy"):
    from sqlalchemy import __version__ as _installed

    if _installed.startswith(("0.", "1.")):
        raise ImportError(
            f"this integration needs SQLAlchemy 2.0.43 or later, but {_installed} is installed: install the extra "
            "[sqlalchemy]"
        )

    from recipes.integrations.sqlalchemy._fence import AsyncFence, Fence
    from recipes.integrations.sqlalchemy._inbox import AsyncInbox, Inbox
    from recipes.integrations.sqlalchemy._outbox import AsyncOutbox, Outbox

__all__ = ["AsyncFence", "AsyncInbox", "AsyncOutbox", "Fence", "Inbox", "Outbox"]
