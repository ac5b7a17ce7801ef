"""Services and a blocking client in the test's namespace."""

import pytest

from recipes import Service, sync


@pytest.fixture
def make(endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    return lambda kind=Service: kind("shop", endpoints=endpoint, namespace=namespace, ttl=60)


@pytest.fixture
def store(endpoint, namespace):
    with sync.Client(endpoint, namespace=namespace, timeout=30) as client:
        yield client
