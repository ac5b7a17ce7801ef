"""The warning about a lock that stays held for a thread of its cancelled holder, in virtual time."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from recipes.locks import executor_calls
from recipes.locks.acquirable import _release_after
from tests.support.virtual_time import elapsed, in_virtual_time

TTL = 10


@pytest.mark.parametrize(
    ("seconds", "is_lost", "is_deleted", "is_reported"),
    [
        (2 * TTL - 1, False, False, False),
        (2 * TTL + 1, False, False, True),
        (2 * TTL + 1, True, False, False),
        (2 * TTL + 1, False, True, False),
    ],
    ids=["short call", "long call", "lost session", "deleted key"],
)
@in_virtual_time()
async def test_lock_is_reported_if_it_is_still_held_after_twice_its_ttl(
    monkeypatch, caplog, seconds, is_lost, is_deleted, is_reported
):
    monkeypatch.setattr(executor_calls, "POLL_SECONDS", 0.5)
    acquisition = SimpleNamespace(
        session=SimpleNamespace(ttl=TTL, lost=is_lost),
        contenders=[SimpleNamespace(deleted=is_deleted)],
        release=AsyncMock(),
    )
    await _release_after([lambda: elapsed() < seconds], acquisition, "lock 'x'")
    assert (elapsed(), acquisition.release.await_count) == (seconds, 1)
    await asyncio.sleep(2 * TTL)
    assert ("lock 'x' stays held" in caplog.text) is is_reported
