"""The fixture ``harness``."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from recipes import Client, Session
from tests.recipes.conftest import THROUGH_PROXY
from tests.recipes.locks.harness import CLIENT_TIMEOUT, TTL, Harness


@pytest_asyncio.fixture
async def harness(endpoint: str, namespace: str) -> AsyncIterator[Harness]:
    if THROUGH_PROXY:
        pytest.skip("etcd grpc-proxy needs a read for each watch")
    async with (
        Client(endpoint, namespace=namespace, timeout=CLIENT_TIMEOUT) as kv,
        Client(endpoint, namespace=namespace, timeout=CLIENT_TIMEOUT) as other,
        Session(kv, ttl=TTL) as session,
    ):
        with pytest.MonkeyPatch.context() as patch:
            made = Harness(kv, other, session, await other.grant_lease(TTL), patch)
            yield made
            await made.close()
