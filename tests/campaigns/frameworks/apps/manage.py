"""A Django project whose ``worker`` command runs a cron job that uses the database."""

import sqlite3
import sys

import django
from django.conf import settings
from django.core.management import BaseCommand, execute_from_command_line, get_commands
from django.db import connection

from recipes.sync import Service
from tests.campaigns.frameworks.apps import record

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}})
svc = Service("site")
used: list[sqlite3.Connection] = []


def is_open(database: sqlite3.Connection) -> bool:
    try:
        database.cursor()
    except sqlite3.ProgrammingError:
        return False
    return True


@svc.cron(1)
def query() -> None:
    left_open = sum(map(is_open, used))
    connection.cursor().execute("SELECT 1")
    used.append(connection.connection)
    record("left open", left_open)
    if len(used) % 2:
        raise RuntimeError("a failed handler must release its connection too")


class Worker(BaseCommand):
    def handle(self, **options: object) -> None:
        record("started")
        svc.serve()


if __name__ == "__main__":
    django.setup()
    get_commands()["worker"] = Worker()
    execute_from_command_line(sys.argv)
