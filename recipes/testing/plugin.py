"""Fixtures for pytest: ``pytest_plugins = ["recipes.testing.plugin"]`` in a ``conftest.py``.

- ``kv_node``: an :class:`~recipes.testing.EmbeddedNode` for the whole run;
- ``kv``: a :class:`~recipes.Client` of it, in a namespace of the test's own; needs pytest-asyncio;
- ``sync_kv``: the same as a :class:`recipes.sync.Client`;
- ``kv_env``: an empty node of the test's own, to which ``Client.from_env()`` and ``kvctl`` connect;
- ``kv_cluster``: an :class:`~recipes.testing.EmbeddedCluster` of three members, one for the whole run; what a test did
  to it is undone before the next.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import AsyncIterator, Iterator

import pytest

from recipes._base.environment import PREFIXES
from recipes.client.client import Client
from recipes.sync.client.client import Client as BlockingClient
from recipes.testing.cluster import EmbeddedCluster
from recipes.testing.node import EmbeddedNode

try:
    from pytest_asyncio import fixture as async_fixture
except ImportError:  # a blocking suite needs no plugin for asyncio
    from pytest import fixture as async_fixture  # type: ignore[no-redef]  # noqa: PT013

_numbers = itertools.count(1)
_NAMESPACE = pytest.StashKey[str]()


@pytest.fixture(scope="session")
def kv_node() -> Iterator[EmbeddedNode]:
    """A node in this process, for the whole run."""
    with EmbeddedNode() as node:
        yield node


def _namespace(request: pytest.FixtureRequest) -> str:
    """Return a namespace that no other test uses. Not a fixture: a ``conftest.py`` may import only ``kv``."""
    return str(request.node.stash.setdefault(_NAMESPACE, f"test-{next(_numbers)}/"))


@async_fixture
async def kv(kv_node: EmbeddedNode, request: pytest.FixtureRequest) -> AsyncIterator[Client]:
    """A client below a namespace that no other test uses."""
    async with kv_node.client(namespace=_namespace(request)) as client:
        yield client


@pytest.fixture
def sync_kv(kv_node: EmbeddedNode, request: pytest.FixtureRequest) -> Iterator[BlockingClient]:
    """A blocking client below a namespace that no other test uses."""
    with BlockingClient(kv_node.endpoint, namespace=_namespace(request), timeout=30) as client:
        yield client


@pytest.fixture
def kv_env(monkeypatch: pytest.MonkeyPatch) -> Iterator[EmbeddedNode]:
    """An empty node that the environment names, also to child processes. A developer's own settings are hidden."""
    for variable in [name for name in os.environ if name.startswith(PREFIXES)]:
        monkeypatch.delenv(variable)
    with EmbeddedNode() as node:  # the environment cannot name a namespace, so the node is not shared
        monkeypatch.setenv("ETCDCTL_ENDPOINTS", node.endpoint)
        monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "30s")
        yield node


@pytest.fixture(scope="session")
def kv_cluster_of_the_run() -> Iterator[EmbeddedCluster]:
    """Three members for the whole run; tests use ``kv_cluster``."""
    with EmbeddedCluster(3) as cluster:
        yield cluster


@pytest.fixture
def kv_cluster(kv_cluster_of_the_run: EmbeddedCluster) -> EmbeddedCluster:
    """Three members that all run and reach each other, whatever the test before did to them."""
    kv_cluster_of_the_run.restore()
    return kv_cluster_of_the_run
