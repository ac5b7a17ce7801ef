"""Which hosts are services, the retry budget, and the clients of a ``Service``."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
from collections.abc import Callable
from importlib import import_module
from unittest.mock import AsyncMock, Mock

import httpx
import httpx2
import pytest

from recipes import Client, ClientError, Ejection, Instance, NoInstanceError, Registry, Service, sync
from recipes.discovery.routing.failures import Failure
from recipes.discovery.routing.resolver import REOPEN_SECONDS, UNKNOWN_HOSTS_MAX, Resolver
from recipes.discovery.routing.retry_policy import Attempts, RetryBudget
from recipes.integrations.httpx import Transport
from recipes.integrations.requests import Adapter
from recipes.testing import EmbeddedNode
from tests.recipes.integrations.backends import Backend
from tests.recipes.integrations.conftest import register
from tests.support.platforms import needs_fork
from tests.support.processes import refusing_port
from tests.support.waiting import eventually, until

Start = Callable[..., Backend]


class Call(Attempts):
    """A call whose every error is a lost connection."""

    def classify(self, error: Exception) -> Failure:
        return Failure.NO_RESPONSE

    def unavailable(self, message: str) -> Exception:
        return OSError(message)


def test_retry_budget_allows_a_burst_then_a_fifth_of_calls_plus_ten_per_second() -> None:
    time = 0.0
    budget = RetryBudget(lambda: time)
    assert sum(budget.withdraw() for _ in range(1000)) == 100
    retries = 0
    for _ in range(10_000):
        time += 0.001
        budget.deposit()
        retries += budget.withdraw()
    assert retries == pytest.approx(2000 + 100, abs=3)
    for _ in range(10_000):
        budget.deposit()
    time += 600
    assert sum(budget.withdraw() for _ in range(1000)) == 100


def test_service_call_retries_stop_at_the_attempt_limit_or_the_retry_budget(cluster: sync.Client) -> None:
    register(cluster, *(f"127.0.0.1:{port}" for port in range(1, 6)))
    resolver = Resolver(cluster)
    upstream = resolver.resolve_blocking("payments")
    assert upstream is not None
    upstream.budget = RetryBudget(lambda: 0.0)

    def attempts() -> int:
        call, tried = Call(upstream, True), set()
        with pytest.raises(ConnectionResetError, match="service 'payments': attempted"):
            while True:
                tried.add(call.instance)
                error = ConnectionResetError()
                if not call.prepare_retry(error):
                    raise error
        return len(tried)

    counts = [attempts() for _ in range(200)]
    assert (counts[0], min(counts)) == (3, 1)
    assert sum(counts) - 200 == pytest.approx(100 + 40, abs=1)
    assert upstream.view._outstanding == {}
    resolver.close_blocking()


@pytest.mark.asyncio
async def test_discovery_view_pick_avoids_excluded_instances(kv: Client) -> None:
    registry = Registry(kv)
    one, other = (Instance("payments", name, "127.0.0.1:1") for name in "ab")
    async with (
        registry.register("payments", one.address, instance_id="a"),
        registry.register("payments", other.address, instance_id="b"),
        registry.discover("payments", ejection=Ejection(failures=1)) as view,
    ):
        assert {view.pick(exclude=[one]).id for _ in range(4)} == {"b"}
        view.report(one, failed=True)
        assert (view.pick().id, view.pick().id, view.pick(exclude=[other]).id) == ("b", "b", "a")
        with pytest.raises(NoInstanceError, match="besides the excluded"):
            view.pick(exclude=[one, other])


@pytest.mark.asyncio
async def test_dropped_resolver_closes_its_own_views_but_not_a_given_one(kv: Client, monkeypatch) -> None:
    async with Registry(kv).discover("stock") as given:
        resolver = Resolver(kv, ["payments", given])
        own = (await resolver.resolve("payments")).view
        for view in (own, given):
            monkeypatch.setattr(view, "close", AsyncMock(wraps=view.close))
        del resolver
        await eventually(lambda: own.close.await_count)
        assert not given.close.called


def test_dropped_http_client_closes_its_views(cluster: sync.Client, monkeypatch) -> None:
    transport = Transport(cluster)
    view = transport._resolver.resolve_blocking("payments").view
    monkeypatch.setattr(view, "close", AsyncMock(wraps=view.close))
    del transport
    gc.collect()
    until(lambda: view.close.await_count)


@pytest.mark.asyncio
async def test_service_resolver_caps_its_watches_of_unknown_hosts_and_never_evicts_a_known_service(kv: Client) -> None:
    resolver = Resolver(kv)
    assert [await resolver.resolve(host) for host in ("localhost", "a.example", "::1", "")] == [None] * 4
    first, second = await asyncio.gather(resolver.resolve("payments"), resolver.resolve("payments"))
    assert first is second is not None
    assert not first.is_service
    async with Registry(kv).register("payments", "127.0.0.1:1"):
        await eventually(lambda: first.is_service)
    await eventually(lambda: not first.view.instances)
    unknown = [await resolver.resolve(f"host{number}") for number in range(UNKNOWN_HOSTS_MAX + 5)]
    assert sum(not each.view._mirror._closed for each in unknown if each) == UNKNOWN_HOSTS_MAX
    assert await resolver.resolve("payments") is first
    assert first.is_service
    await resolver.close()
    assert all(each.view._mirror._closed for each in [first, *unknown] if each)


@pytest.mark.asyncio
async def test_service_resolver_reports_a_denied_instance_lookup_and_retries_it_later(
    kv: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolver = Resolver(kv, ["payments"])
    with monkeypatch.context() as patch:
        patch.setattr(
            "recipes._core.mirror.prefix_mirror.list_range", Mock(side_effect=ClientError(7, "permission denied"))
        )
        unlisted, listed = await resolver.resolve("legacy"), await resolver.resolve("payments")
    assert unlisted is not None
    assert listed is not None
    assert not unlisted.is_service
    with pytest.raises(OSError, match=r"'payments' has no available instance.*permission denied"):
        Call(listed, True)
    listed.created -= REOPEN_SECONDS + 1
    reopened = await resolver.resolve("payments")
    assert reopened is not None
    assert reopened.error is None
    await resolver.close()


def test_http_calls_to_non_service_hosts_work_while_the_cluster_is_unreachable(
    backend: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("recipes._core.mirror.prefix_mirror.CACHED_START_SECONDS", 0.01)
    legacy = backend().address.replace("127.0.0.1", "legacy")
    with sync.Service("orders", endpoints=f"127.0.0.1:{refusing_port()}") as svc:
        http = svc.httpx(services=["payments"], timeout=60)
        assert http.get(f"http://{legacy}/").status_code == 200
        with pytest.raises(httpx.ConnectError, match=r"'payments' has no available instance: the cluster is unreach"):
            http.get("http://payments/")


def test_async_httpx_client_of_a_service_keeps_working_after_restarts_on_new_event_loops(
    node: EmbeddedNode, namespace: str, cluster: sync.Client, backend: Start
) -> None:
    svc = Service("orders", endpoints=node.endpoint, namespace=namespace)
    http = svc.httpx2(base_url="http://payments", timeout=60)
    assert isinstance(http, httpx2.AsyncClient)

    async def run() -> str:
        with pytest.raises(RuntimeError, match="cannot call 'payments': service 'orders' is not running"):
            await http.get("/")
        async with svc:
            return (await http.get("/")).text

    first = backend()
    for instance in (first, first, backend()):
        register(cluster, instance.address)
        assert asyncio.run(run()) == instance.address


def test_httpx_discovery_transport_keeps_working_after_its_store_client_is_closed_and_reopened(
    node: EmbeddedNode, namespace: str, cluster: sync.Client, backend: Start
) -> None:
    svc = sync.Service("orders", endpoints=node.endpoint, namespace=namespace)
    with httpx.Client(transport=Transport(svc.client), timeout=60) as http:
        for instance in (backend(), backend()):
            register(cluster, instance.address)
            with svc:
                assert http.get("http://payments/").text == instance.address
            svc.client.close()


@pytest.mark.slow
@pytest.mark.processes
@needs_fork
def test_forked_child_gets_its_own_http_connections_and_a_live_discovery_view(
    node: EmbeddedNode, namespace: str, cluster: sync.Client, backend: Start
) -> None:
    first, second = backend(), backend()
    register(cluster, first.address)
    register(cluster, second.address, service="spare")
    subprocess.run([sys.executable, "-c", FORKING, node.endpoint, namespace, second.address], check=True, timeout=120)
    parent_httpx, parent_requests, child_httpx, child_requests = first.peers[:4]
    assert not {parent_httpx, parent_requests} & {child_httpx, child_requests}


FORKING = """
import os, sys, httpx, requests
from recipes.integrations.requests import Adapter
from recipes.sync import Service

svc = Service("orders", endpoints=sys.argv[1], namespace=sys.argv[2])
http, session = svc.httpx(timeout=60, limits=httpx.Limits(keepalive_expiry=None)), requests.Session()
session.mount("http://", Adapter(svc.client))
with svc:
    http.get("http://payments/"), session.get("http://payments/")
    if os.fork() == 0:
        http.get("http://payments/"), session.get("http://payments/")
        svc.client.put("services/payments/0", svc.client.get("services/spare/0").value)
        while http.get("http://payments/").text != sys.argv[3]:
            pass
        os._exit(0)
    assert os.wait()[1] == 0
"""


def test_blocking_http_calls_do_not_use_the_background_loop(
    cluster: sync.Client, backend: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    register(cluster, backend().address)
    with httpx.Client(transport=Transport(cluster), timeout=60) as http:
        http.get("http://payments/")
        with monkeypatch.context() as patch:
            patch.setattr("recipes._core.blocking.blocking_call.background_loop", None)
            assert http.get("http://payments/").status_code == 200


def test_http_integrations_reject_wrong_arguments_and_name_the_fix(
    cluster: sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(TypeError, match="needs a blocking client"):
        Adapter(cluster._inner)
    with pytest.raises(TypeError, match="pass a list of names"):
        Transport(cluster, services="payments")
    with pytest.raises(TypeError, match="timeout: not a connection option"):
        Transport(cluster, timeout=3)
    monkeypatch.setitem(sys.modules, "httpx", None)
    monkeypatch.delitem(sys.modules, "recipes.integrations.httpx")
    with pytest.raises(ModuleNotFoundError, match=r"install the extra \[httpx\]"):
        import_module("recipes.integrations.httpx")
    assert isinstance(sync.Service("orders").httpx(), httpx2.Client)
