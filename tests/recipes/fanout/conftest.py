"""A site of several web processes, and a proxy that interrupts their store."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes.testing import FaultProxy
from tests.recipes.fanout.sites import Site


@pytest_asyncio.fixture
async def site(namespace: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "60s")
    async with Site(namespace) as site:
        yield site


@pytest_asyncio.fixture
async def proxy(endpoint: str) -> AsyncIterator[FaultProxy]:
    async with FaultProxy(endpoint) as proxy:
        yield proxy
