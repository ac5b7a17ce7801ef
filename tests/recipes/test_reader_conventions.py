"""What all iterators of the recipes have in common."""

from __future__ import annotations

import inspect

import pytest

import recipes
from recipes import Client, Topic, sync


@pytest.mark.asyncio
async def test_close_may_be_awaited(kv: Client) -> None:
    for reader in (kv.watch("key"), Topic(kv, "news").subscribe(), recipes.Cron(kv, "report", 60)):
        await reader.close()
        assert [item async for item in reader] == []


def test_blocking_close_returns_nothing(endpoint: str) -> None:
    with sync.Client(endpoint, timeout=30) as kv:
        assert kv.watch("key").close() is None


def test_next_takes_its_timeout_by_position() -> None:
    classes = [getattr(recipes, name) for name in recipes.__all__]
    iterators = [kind for kind in classes if hasattr(kind, "__anext__") and hasattr(kind, "next")]
    assert recipes.GroupSubscriber in iterators
    for kind in iterators:
        assert inspect.signature(kind.next).bind(None, 1).arguments["timeout"] == 1, kind
