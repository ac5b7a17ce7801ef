"""A web application for ``gunicorn --preload``, which this module also configures.

As in the tutorial, it calls ``create_all`` at import, which leaves a connection in the pool of gunicorn's master. Each
worker starts the service, so it is a candidate for the relay. Each request is one transaction.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session

from tests.campaigns.outbox.on_sqlalchemy import BlockingApplication
from tests.campaigns.outbox.schema import WEB_ACCOUNTS, Note, Settings, metadata
from tests.campaigns.outbox.traps import Point


class WebApplication(BlockingApplication):
    """The WSGI application."""

    accounts = WEB_ACCOUNTS

    def __init__(self, *arguments: str) -> None:
        super().__init__(Settings(*arguments))
        event.listen(self.engine, "connect", lambda _, record: record.info.update(pid=os.getpid()))
        event.listen(self.engine, "before_cursor_execute", self._check_connection)
        metadata.create_all(self.engine)

    def _check_connection(self, connection: Connection, *_: object) -> None:
        """Report a shared connection itself, because it corrupts a transaction only now and then."""
        if connection.info["pid"] != os.getpid():
            self.note(f"violation inherited connection: worker {os.getpid()} uses that of {connection.info['pid']}")

    def end_transaction(self, session: Session) -> bool:
        self.traps.reach(Point.WORKER_BEFORE_COMMIT)
        is_committed = super().end_transaction(session)
        if is_committed:
            self.note(Note.WEB_COMMIT)
        return is_committed

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        try:
            self.transact_once()
        except Exception as error:
            self.note(f"violation request: worker {os.getpid()} has raised {type(error).__name__}")
            raise
        start_response("204 No Content", [])
        return []


def pre_fork(server: Any, worker: Any) -> None:
    application = server.app.wsgi()
    if application.engine.pool.checkedin():
        application.note(Note.FORK)


def post_worker_init(worker: Any) -> None:
    application = worker.wsgi
    application.rng.seed(f"{application.settings.seed}-{worker.age}")
    application.svc.start()
    application.note(f"ready {worker.ppid}")
