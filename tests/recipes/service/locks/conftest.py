"""Services and a blocking client in the test's namespace."""

import pytest

from recipes import Service, sync


@pytest.fixture
def make(endpoint, namespace, monkeypatch):
    monkeypatch.setenv("KVCTL_COMMAND_TIMEOUT", "30s")
    services = []

    def make(kind=Service, ttl=60):
        services.append(kind("shop", endpoints=endpoint, namespace=namespace, ttl=ttl))
        return services[-1]

    yield make
    # A spare lease that outlived its server would log warnings during a later test.
    for svc in services:
        # This closes the service's connections.
        svc._connection.override(None)


@pytest.fixture
def store(endpoint, namespace):
    with sync.Client(endpoint, namespace=namespace, timeout=30) as client:
        yield client
