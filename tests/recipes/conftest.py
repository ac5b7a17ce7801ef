"""Every test of the recipes runs on genuine etcd and on our node: fixtures ``endpoint`` and ``kv``.

Each file has its own servers, and each test its own namespace. Leases belong to no namespace, so they are revoked
before each test.

With ``RECIPES_THROUGH_GRPC_PROXY=1`` in the environment both are reached through ``etcd grpc-proxy``, and only tests
that come to it run.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import pytest_asyncio

from recipes import Client
from recipes.testing import EmbeddedCluster, EmbeddedNode
from recipes.testing.plugin import kv_cluster
from tests.recipes.leases import in_use, revoke_all
from tests.released.checkout import V0_1, checkout
from tests.support.etcd import ETCDCTL, GenuineEtcd
from tests.support.grpcproxy import GrpcProxy
from tests.support.processes import free_port

__all__ = ["THROUGH_PROXY", "Connect", "free_port", "kv_cluster", "not_through_proxy"]

THROUGH_PROXY = bool(os.environ.get("RECIPES_THROUGH_GRPC_PROXY"))


def not_through_proxy(reason: str) -> pytest.MarkDecorator:
    """Leave a test out behind the proxy, for what the proxy itself does."""
    return pytest.mark.skipif(THROUGH_PROXY, reason=f"etcd grpc-proxy {reason}")


_numbers = itertools.count(1)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Through the proxy, run only the tests that come to it."""
    if THROUGH_PROXY:
        here = Path(__file__).parent
        others = {
            item for item in items if here in item.path.parents and "endpoint" not in getattr(item, "fixturenames", ())
        }
        config.hook.pytest_deselected(items=list(others))
        items[:] = [item for item in items if item not in others]


@pytest.fixture(scope="module")
def _shared_etcd() -> Iterator[GenuineEtcd]:
    with GenuineEtcd(args=["--unsafe-no-fsync"]) as process:
        yield process


@pytest.fixture
def etcd(_shared_etcd: GenuineEtcd) -> Iterator[GenuineEtcd]:
    """Genuine etcd without leases; if it dies in a test, its log is shown there and the next test has it again."""
    if _shared_etcd.returncode is not None:
        _shared_etcd.start()
    revoke_all(_shared_etcd.endpoint)
    yield _shared_etcd
    if _shared_etcd.returncode is not None:
        print(f"etcd ended with {_shared_etcd.returncode}; its log:\n{_shared_etcd.log_tail()}", file=sys.stderr)


@pytest.fixture(scope="module")
def _shared_node() -> Iterator[EmbeddedNode]:
    with EmbeddedNode() as embedded:
        yield embedded


@pytest.fixture
def node(_shared_node: EmbeddedNode) -> EmbeddedNode:
    """Our node, without leases."""
    revoke_all(_shared_node.endpoint)
    return _shared_node


@pytest.fixture(scope="module")
def kv_cluster_of_the_run() -> Iterator[EmbeddedCluster]:
    """Replaces the plugin's cluster with one for each file. Idle, it would use 6 % of a core until the run ends."""
    with EmbeddedCluster(3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def _proxies() -> Iterator[dict[str, GrpcProxy]]:
    """A proxy for each server that was asked for."""
    with ExitStack() as stack:
        yield _Proxies(stack)


class _Proxies(dict[str, GrpcProxy]):
    def __init__(self, stack: ExitStack) -> None:
        super().__init__()
        self._stack = stack

    def __missing__(self, endpoint: str) -> GrpcProxy:
        self[endpoint] = self._stack.enter_context(GrpcProxy(endpoint))
        return self[endpoint]


@pytest.fixture(params=["etcd", "kvserver"])
def endpoint(request: pytest.FixtureRequest, _proxies: dict[str, GrpcProxy]) -> str:
    """Where a server is, ``host:port``: once genuine etcd, once our node."""
    server: GenuineEtcd | EmbeddedNode = request.getfixturevalue("etcd" if request.param == "etcd" else "node")
    return _proxies[server.endpoint].endpoint if THROUGH_PROXY else server.endpoint


@pytest.fixture
def namespace() -> str:
    """A namespace that no other test uses."""
    return f"test-{next(_numbers)}/"


@pytest_asyncio.fixture
async def kv(endpoint: str, namespace: str) -> AsyncIterator[Client]:
    """A client in the test's namespace. No lease of the test may be left behind."""
    async with Client(endpoint, namespace=namespace, timeout=30) as client:
        before = in_use(await client.leases())
        yield client
        async with asyncio.timeout(30):
            # Revocations in the background may be on their way, and only the server knows.
            while left := in_use(await client.leases()) - before:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert not left


Connect = Callable[[], Awaitable[Client]]


@pytest_asyncio.fixture
async def connect(endpoint: str, namespace: str) -> AsyncIterator[Connect]:
    """Makes more clients in the test's namespace, as other processes would."""
    clients: list[Client] = []

    async def make() -> Client:
        clients.append(Client(endpoint, namespace=namespace, timeout=30))
        return clients[-1]

    yield make
    for client in clients:
        await client.close()


@pytest.fixture(scope="session")
def etcdctl() -> str:
    """The path of genuine etcdctl."""
    return ETCDCTL


@pytest.fixture(scope="session")
def released_code() -> Path:
    """A folder with the code of the first release, to run programs on."""
    return checkout(V0_1)


@pytest.fixture
def short_removal_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """After an outage, discovery views drop vanished instances promptly."""
    monkeypatch.setattr("recipes.discovery.removal_grace.GRACE_SECONDS", 0.05)
