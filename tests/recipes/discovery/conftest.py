"""The client of the recipe under test. The test itself acts through ``kv``."""

from __future__ import annotations

import pytest
import pytest_asyncio

from recipes import Client
from tests.recipes.conftest import Connect
from tests.support.interceptor import Requests


@pytest_asyncio.fixture
async def client(kv: Client, connect: Connect) -> Client:
    """A second client. It is closed before ``kv`` checks that no lease is left."""
    return await connect()


@pytest.fixture
def requests(client: Client, monkeypatch: pytest.MonkeyPatch) -> Requests:
    """The requests of ``client``."""
    return Requests(client, monkeypatch)
