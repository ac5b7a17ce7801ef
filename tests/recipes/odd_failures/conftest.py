"""The table's fixtures. It runs only on kvserver, because the server plays no part in these failures."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes import Client
from recipes.testing import EmbeddedNode
from tests.recipes.odd_failures.faults import Faults
from tests.recipes.odd_failures.forms import ASYNC, ASYNC_WITH_DEF, BLOCKING, Form


@pytest.fixture
def faults(caplog: pytest.LogCaptureFixture) -> Faults:
    return Faults(caplog)


@pytest_asyncio.fixture(params=[BLOCKING, ASYNC, ASYNC_WITH_DEF])
async def form(
    request: pytest.FixtureRequest, node: EmbeddedNode, namespace: str, faults: Faults
) -> AsyncIterator[Form]:
    async with Form(request.param, node.endpoint, namespace, faults) as form:
        yield form


@pytest_asyncio.fixture
async def other(node: EmbeddedNode, namespace: str) -> AsyncIterator[Client]:
    """The async client of another process."""
    async with Client(node.endpoint, namespace=namespace, timeout=30) as client:
        yield client
