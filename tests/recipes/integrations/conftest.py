"""A blocking client, and instances that are registered as plain records."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from recipes import Instance, sync
from recipes.discovery import load_balancing
from recipes.formats import Native
from recipes.testing import EmbeddedNode
from tests.recipes.integrations.backends import Backend


@pytest.fixture
def cluster(node: EmbeddedNode, namespace: str) -> Iterator[sync.Client]:
    with sync.Client(node.endpoint, namespace=namespace, timeout=30) as client:
        yield client


def register(client: sync.Client, *addresses: str, service: str = "payments") -> None:
    """Store a record for each address. Round robin visits them in this order."""
    for number, address in enumerate(addresses):
        client.put(f"services/{service}/{number}", Native().encode(Instance(service, str(number), address), 10) or b"")


@pytest.fixture
def backend() -> Iterator[Callable[..., Backend]]:
    """Starts HTTP servers."""
    started: list[Backend] = []

    def start(*args: Any) -> Backend:
        started.append(Backend(*args))
        return started[-1]

    yield start
    for each in started:
        each.stop()


@pytest.fixture(autouse=True)
def _only_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    """No proxies, and a DNS that knows only ``legacy``."""
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    lookup = socket.getaddrinfo

    def getaddrinfo(host: str | bytes, *args: Any, **options: Any) -> Any:
        if os.fsdecode(host) not in ("legacy", "127.0.0.1"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return lookup("127.0.0.1", *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@pytest.fixture(autouse=True)
def _round_robin_starts_at_the_first_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests make the first instance fail, and expect the first call to reach it."""
    monkeypatch.setattr(load_balancing._rng, "choice", lambda instances: instances[-1])
