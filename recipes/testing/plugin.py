"""pytest fixtures. Enable them with ``pytest_plugins = ["recipes.testing.plugin"]`` in ``conftest.py``.

- ``kv_node``: a session-scoped :class:`~recipes.testing.EmbeddedNode`;
- ``kv``: a :class:`~recipes.Client` for that node, in a per-test namespace; requires pytest-asyncio;
- ``sync_kv``: the same as a :class:`recipes.sync.Client`;
- ``kv_env``: an empty per-test node, to which ``Client.from_env()`` and ``kvctl`` connect;
- ``kv_service``: ``kv_service(svc)`` connects a ``Service`` to that node and returns a
  :class:`~recipes.testing.ServiceHarness`. In such a test, ``kv`` and ``sync_kv`` use that node too;
- ``kv_cluster``: a session-scoped :class:`~recipes.testing.EmbeddedCluster` of three members, whose faults are undone
  before each test.
"""

from __future__ import annotations

import itertools
import os
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from recipes._runtime.environment import PREFIXES
from recipes.client.client import Client
from recipes.client.key_ranges import to_text
from recipes.service.base import BaseService
from recipes.sync.client.client import Client as BlockingClient
from recipes.sync.service import Service as BlockingService
from recipes.testing.cluster import EmbeddedCluster
from recipes.testing.node import EmbeddedNode
from recipes.testing.service_harness import ServiceHarness

try:
    from pytest_asyncio import fixture as async_fixture
except ImportError:
    # Synchronous test suites do not need pytest-asyncio, so fall back to pytest's own decorator.
    from pytest import fixture as async_fixture  # type: ignore[no-redef]  # noqa: PT013

_numbers = itertools.count(1)
_NAMESPACE = pytest.StashKey[str]()


@pytest.fixture(autouse=True)
def _kv_without_namespace(request: pytest.FixtureRequest) -> None:
    """Clear ``KVCTL_NAMESPACE`` for a test with a shared node, because a service would refuse to connect with it."""
    if os.environ.get("KVCTL_NAMESPACE") and {"kv_node", "kv_cluster"} & set(request.fixturenames):
        request.getfixturevalue("monkeypatch").setenv("KVCTL_NAMESPACE", "")


@pytest.fixture(scope="session")
def kv_node() -> Iterator[EmbeddedNode]:
    """An in-process node shared by the whole test session."""
    with EmbeddedNode() as node:
        yield node


def _keyspace(shared: EmbeddedNode, request: pytest.FixtureRequest) -> tuple[EmbeddedNode, str]:
    """Return the node and namespace of the test's clients. Not a fixture: a ``conftest.py`` may import only ``kv``."""
    stash: pytest.Stash = request.node.stash
    if "kv_service" in request.fixturenames:
        return request.getfixturevalue("kv_env"), stash.setdefault(_NAMESPACE, "")
    return shared, stash.setdefault(_NAMESPACE, f"test-{next(_numbers)}/")


@async_fixture
async def kv(kv_node: EmbeddedNode, request: pytest.FixtureRequest) -> AsyncIterator[Client]:
    """A client in a namespace unique to the test, or with ``kv_service``, a client of the service's node."""
    node, namespace = _keyspace(kv_node, request)
    async with node.client(namespace=namespace) as client:
        yield client


@pytest.fixture
def sync_kv(kv_node: EmbeddedNode, request: pytest.FixtureRequest) -> Iterator[BlockingClient]:
    """The same as ``kv``, as a blocking client."""
    node, namespace = _keyspace(kv_node, request)
    with BlockingClient(node.endpoint, namespace=namespace, timeout=30) as client:
        yield client


@pytest.fixture
def kv_env(monkeypatch: pytest.MonkeyPatch) -> Iterator[EmbeddedNode]:
    """An empty node, configured in the environment so that child processes use it too. Existing settings are hidden."""
    for variable in [name for name in os.environ if name.startswith(PREFIXES)]:
        monkeypatch.delenv(variable)
    # Start a separate node for each test, because the environment cannot specify a namespace that would isolate the
    # test on a shared node.
    with EmbeddedNode() as node:
        monkeypatch.setenv("ETCDCTL_ENDPOINTS", node.endpoint)
        monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "30s")
        yield node


@pytest.fixture
def kv_service(kv_env: EmbeddedNode, request: pytest.FixtureRequest) -> Iterator[Callable[..., ServiceHarness]]:
    """``kv_service(svc)`` connects a service to the test's node, whatever its ``endpoints``, and returns its harness.

    Handlers run only when the harness is asked to, unless ``workers=True`` is passed.
    """
    with ExitStack() as cleanup:

        def attach(service: BaseService[Any], *, workers: bool = False) -> ServiceHarness:
            namespace = to_text(service._runtime.client.namespace)
            if request.node.stash.get(_NAMESPACE, namespace) != namespace:
                advice = "use svc.client to read and write its keys"
                warnings.warn(
                    f"kv_service: kv and sync_kv are not in the namespace of {service!r}; {advice}", stacklevel=2
                )
            harness = ServiceHarness(service, kv_env.endpoint, workers, cleanup)
            if isinstance(service, BlockingService):
                # Stop a blocking service when the test ends. An application factory typically starts it, and nothing
                # else would stop it.
                cleanup.callback(service.stop)
            return harness

        yield attach


@pytest.fixture(scope="session")
def kv_cluster_of_the_run() -> Iterator[EmbeddedCluster]:
    """A three-member cluster shared by the whole test session. Tests should use ``kv_cluster``."""
    with EmbeddedCluster(3) as cluster:
        yield cluster


@pytest.fixture
def kv_cluster(kv_cluster_of_the_run: EmbeddedCluster) -> EmbeddedCluster:
    """A healthy three-member cluster, with the previous test's faults undone."""
    kv_cluster_of_the_run.restore()
    return kv_cluster_of_the_run
