"""Fixtures for tests that control the timing of a configuration's reads and timers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes import Client, ConfigStore
from tests.recipes.config.event_loop import Clock
from tests.recipes.config.network import Network
from tests.recipes.conftest import Connect


@pytest_asyncio.fixture
async def network(kv: Client, connect: Connect, monkeypatch: pytest.MonkeyPatch) -> Network:
    """The connection of the process under test. ``kv`` stands for an operator."""
    client = await connect()
    await client.get("connect")
    return Network(monkeypatch, client, kv)


@pytest.fixture
def store(kv: Client) -> ConfigStore:
    return ConfigStore(kv, "c")


@pytest_asyncio.fixture
async def clock() -> AsyncIterator[Clock]:
    """Stops the loop's clock. Only for tests that send no request."""
    clock = Clock()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: clock.now)
        yield clock
