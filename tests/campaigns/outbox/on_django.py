"""A writer with Django's outbox. The other processes relay its rows, since all use one table."""

from __future__ import annotations

import logging
import secrets
import sys
import time
from typing import Any

import django
from django.conf import settings as django_settings
from django.db import Error, connection, transaction
from sqlalchemy import make_url

from recipes import sync
from recipes.integrations.django.outbox import Outbox
from tests.campaigns.outbox.application import HOLD_SECONDS, Application, Step
from tests.campaigns.outbox.schema import Event, Note, Settings
from tests.campaigns.outbox.traps import Point


def database_settings(address: str) -> dict[str, Any]:
    """Return the entry of ``DATABASES`` for SQLAlchemy's URL."""
    url = make_url(address)
    backend = {"postgresql": "postgresql", "mariadb": "mysql", "sqlite": "sqlite3"}[url.get_backend_name()]
    if backend == "mysql":
        import pymysql

        pymysql.install_as_MySQLdb()
    server = {"USER": url.username, "HOST": url.host, "PORT": url.port}
    return {"ENGINE": f"django.db.backends.{backend}", "NAME": url.database, **server}


class DjangoApplication(Application):
    """``Outbox`` in ``atomic()`` blocks, with threads."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings, sync.Service)
        django_settings.configure(
            INSTALLED_APPS=["recipes.integrations.django.outbox"],
            DATABASES={"default": database_settings(settings.url)},
        )
        django.setup()
        self.outbox = Outbox(self.svc, pool="relay")

    def record(self, step: Step, account: int) -> Event:
        """Make the application's own changes for an event. The account's row lock orders its events."""
        event = Event(id=secrets.token_hex(16))
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO events (id) VALUES (%s)", [event.id])
            if step.kind == "keyed":
                cursor.execute("UPDATE accounts SET version = version + 1 WHERE id = %s", [account])
                cursor.execute("SELECT version FROM accounts WHERE id = %s", [account])
                event.account = account
                [event.version] = cursor.fetchone()
        return event

    def transact(self) -> None:
        account = self.rng.choice(self.accounts)
        with transaction.atomic():
            for step in self.plan():
                with transaction.atomic(savepoint=bool(step.savepoint)):
                    self.send(self.outbox, step, self.record(step, account))
                    if step.savepoint == "rollback":
                        transaction.set_rollback(True)
                        self.note(Note.SAVEPOINT_ROLLBACK)
            time.sleep(self.rng.choice(HOLD_SECONDS))
            if not self.should_commit():
                transaction.set_rollback(True)
                return
        self.traps.reach(Point.WRITER_AFTER_COMMIT)
        self.note(Note.DJANGO_COMMIT)

    def transact_once(self) -> None:
        try:
            self.transact()
        except Error as error:
            # This includes the `TransactionManagementError` that follows a failed rollback to a savepoint.
            logging.info("a transaction failed: %s", str(error).partition("\n")[0])
            # Close the connection, as Django does at the end of a request with a database error.
            connection.close()


if __name__ == "__main__":
    application = DjangoApplication(Settings(*sys.argv[1:]))
    application.report_ready()
    application.write_on_threads()
