"""A service in the test's namespace."""

from __future__ import annotations

import pytest

from recipes import Service


@pytest.fixture
def svc(kv, endpoint, namespace, monkeypatch) -> Service:
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return Service("shop", endpoints=endpoint, namespace=namespace, ttl=600)


@pytest.fixture
def task(svc):
    """A task whose jobs the test claims itself."""

    @svc.task(name="index", keep=None)
    async def index(version: int): ...

    return index
