"""When sessions expire, and that closing the console leaves none of their tasks behind."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from recipes.ctl.console import sessions
from recipes.ctl.console.options import Options
from recipes.ctl.console.sessions import IDLE_SECONDS_MAX, SessionStore

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


@pytest.fixture
def store(monkeypatch):
    """A store whose sessions have no connection, and whose time stands at zero."""
    monkeypatch.setattr(sessions, "now", Mock(return_value=0.0))
    monkeypatch.setattr(sessions, "Monitor", lambda connection: AsyncMock(has_failed_login=False))
    monkeypatch.setattr(sessions, "OnDemandCatalog", lambda client: AsyncMock())
    connection = Mock(user=None, client=AsyncMock)
    connection.as_user.return_value = connection
    return SessionStore(connection, Options(port=0))


@pytest.mark.parametrize(("idle", "user"), [(IDLE_SECONDS_MAX, "ann"), (IDLE_SECONDS_MAX + 1, "")])
async def test_session_expires_only_after_the_whole_idle_time(store, idle, user):
    session_id = await store.sign_in("ann", "password")
    sessions.now.return_value = idle
    found = store.find(session_id)
    await store.close()
    assert found.user == user


async def test_sessions_share_one_background_task_that_ends_with_the_store(store):
    before = asyncio.all_tasks()
    for user in ("ann", "bob"):
        await store.sign_in(user, "password")
    (sweeper,) = asyncio.all_tasks() - before
    await store.close()
    assert sweeper.cancelled()
