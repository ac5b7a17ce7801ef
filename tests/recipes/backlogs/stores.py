"""Helpers for the tests of backlogs in a store that is nearly full."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from recipes import Client, QueueFullError
from recipes._core.backlogs import limit
from recipes._core.handlers import backpressure, rings
from recipes._core.store_quota import StoreSpace, store_space


def ignore_used_space(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let producers see the quota, but not how much of it is used, so that their backlogs can fill the store."""

    async def quota_alone(client: Client) -> StoreSpace:
        return (await store_space(client))._replace(used=0, file_bytes=0)

    monkeypatch.setattr(limit, "store_space", quota_alone)


def shorten_waits(monkeypatch: pytest.MonkeyPatch, patience: float = 0.05) -> None:
    monkeypatch.setattr(backpressure, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(limit, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(limit, "PATIENCE_SECONDS", patience)
    monkeypatch.setattr(rings, "PATIENCE_SECONDS", 0.5)


async def until_refused(write: Callable[[int], Awaitable[object]], most: int = 5000) -> int:
    """Repeat a write until its backlog refuses it, and return how many were accepted."""
    for number in range(most):
        try:
            await write(number)
        except QueueFullError:
            return number
    pytest.fail("nothing was refused")


async def fill_to(kv: Client, share: float) -> None:
    """Add data that is no backlog, until this share of a kvserver is used."""
    space = await store_space(kv)
    missing = int(space.quota * share) - space.used
    for start in range(0, missing, 500_000):
        await kv.put(f"ballast/{space.revision}/{start}", bytes(min(500_000, missing - start)))
