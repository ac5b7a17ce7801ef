"""One node for the commands that run programs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio

from recipes import Client
from recipes.testing import EmbeddedNode


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with EmbeddedNode() as node:
        yield node.endpoint


@pytest_asyncio.fixture
async def kv(endpoint: str) -> AsyncIterator[Client]:
    """A client of the node, which is empty."""
    async with Client(endpoint, timeout=30) as client:
        await client.delete("\0", from_key=True)
        yield client
