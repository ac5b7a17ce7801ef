"""A service in the test's namespace."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from recipes import Service
from tests.recipes.leases import revoke_all


@pytest.fixture
def svc(kv, endpoint, namespace, monkeypatch) -> Iterator[Service]:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    yield Service("shop", endpoints=endpoint, namespace=namespace, ttl=600)
    # The leases of receipts and dead letters would outlast the test.
    revoke_all(endpoint)


@pytest.fixture
def task(svc):
    """A task whose jobs the test claims itself."""

    @svc.task(name="index", keep=None)
    async def index(version: int): ...

    return index
