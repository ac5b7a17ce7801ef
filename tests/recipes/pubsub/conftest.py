"""Fixtures for the tests of one shard, and of full topics."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes import Client
from tests.recipes.pubsub.shards import Owner, owning
from tests.recipes.pubsub.small_topics import shrink_topics


@pytest.fixture
def small_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a few dozen messages fill a topic."""
    shrink_topics(monkeypatch)


@pytest_asyncio.fixture
async def owner(kv: Client, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Owner]:
    """Yield the owner of a shard that has not started. It has no timed commits, which would hide a missed wake-up."""
    monkeypatch.setattr("recipes.pubsub.consumer_group.committer.STORE_SECONDS", 3600)
    async with owning(kv) as owner:
        yield owner
