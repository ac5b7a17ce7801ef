"""The Django outbox's part of the table, which ``test_outboxes.py`` runs."""

from __future__ import annotations

import django
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connections, transaction
from django.db.backends.signals import connection_created

from tests.recipes.odd_failures.forms import BLOCKING, only
from tests.recipes.odd_failures.outboxes import check_model, check_relay, is_relay_read

pytestmark = [pytest.mark.asyncio, only(BLOCKING)]


@pytest.fixture(scope="module", autouse=True)
def _database(tmp_path_factory):
    database = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": tmp_path_factory.mktemp("django") / "shop.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60},
    }
    settings.configure(INSTALLED_APPS=["recipes.integrations.django.outbox"], DATABASES={"default": database})
    django.setup()
    call_command("migrate", verbosity=0)
    connections.close_all()


@pytest.fixture
def namespace():
    """An outbox table belongs to one namespace, and the tests share the table."""
    return "django/"


def publisher(svc):
    # The import is local because the module defines Django models, which need the settings to be configured.
    from recipes.integrations.django.outbox import Outbox

    outbox = Outbox(svc)

    def publish(item):
        try:
            with transaction.atomic():
                outbox.publish("items", item)
        finally:
            connections.close_all()

    return publish


@pytest.mark.parametrize("part", ["serializer", "validator"])
async def test_model(form, faults, part):
    svc = form.service()
    await check_model(form, faults, svc, publisher(svc), part)


async def test_execute_wrapper_in_the_relay(form, faults):
    def wrapper(execute, statement, *details):
        if is_relay_read(statement):
            faults.trigger_once()
        return execute(statement, *details)

    def add_wrapper(connection, **_):
        connection.execute_wrappers[:] = [wrapper]

    connection_created.connect(add_wrapper)
    form.callback(connection_created.disconnect, add_wrapper)
    svc = form.service()
    await check_relay(form, faults, svc, publisher(svc))
