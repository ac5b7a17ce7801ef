"""The outboxes: the models of messages, and the application's hooks on its database connections."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import MetaData, create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

from recipes.integrations.sqlalchemy import AsyncOutbox, Outbox
from tests.recipes.odd_failures.forms import native_functions
from tests.recipes.odd_failures.outboxes import check_model, check_relay, is_relay_read
from tests.support.databases import async_url

pytestmark = pytest.mark.slow


class Shop:
    """A service with the outbox for its form of the API, on SQLite."""

    def __init__(self, form, folder: Path) -> None:
        url = f"sqlite:///{folder / 'shop.db'}?timeout=60"
        metadata = MetaData()
        self.svc = form.service()
        self.engine = create_engine(url) if form.is_blocking else create_async_engine(async_url(url))
        form.push_async_callback(form.call, self.engine.dispose)
        self._outbox = (Outbox if form.is_blocking else AsyncOutbox)(self.svc, self.engine, metadata=metadata)
        self.publish = self._publish if form.is_blocking else self._async_publish
        setup = create_engine(url)
        metadata.create_all(setup)
        setup.dispose()

    def _publish(self, item: object) -> None:
        with self.engine.begin() as connection:
            self._outbox.publish(connection, "items", item)

    async def _async_publish(self, item: object) -> None:
        async with self.engine.begin() as connection:
            await self._outbox.publish(connection, "items", item)


@pytest.mark.asyncio
@native_functions
@pytest.mark.parametrize("part", ["serializer", "validator"])
async def test_model(form, faults, tmp_path, part):
    shop = Shop(form, tmp_path)
    await check_model(form, faults, shop.svc, shop.publish, part)


@pytest.mark.asyncio
@native_functions
async def test_engine_listener_in_the_relay(form, faults, tmp_path):
    shop = Shop(form, tmp_path)

    @event.listens_for(getattr(shop.engine, "sync_engine", shop.engine), "before_cursor_execute")
    def before_statement(connection, cursor, statement, *details):
        if is_relay_read(statement):
            faults.trigger_once()

    await check_relay(form, faults, shop.svc, shop.publish)


@pytest.mark.processes
def test_django_outbox():
    """Django's settings are global, so its part of the table runs in a process of its own."""
    command = [sys.executable, "-m", "pytest", "-q", "-pno:cacheprovider", Path(__file__).with_name("django_outbox.py")]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
