"""The harness that users test with."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import subprocess
import sys
import warnings
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from recipes import Client
from recipes.errors import ClientError
from recipes.testing import EmbeddedCluster, EmbeddedNode, FaultProxy
from recipes.testing.network import Network
from tests.platforms import macos
from tests.support.certificates import TestAuthority
from tests.support.platforms import needs_linux

pytestmark = pytest.mark.slow

pytest_plugins = ["pytester"]


def test_embedded_node_works_without_an_event_loop() -> None:
    with EmbeddedNode() as node:
        assert node.endpoint.startswith("127.0.0.1:")
    with pytest.raises(RuntimeError, match="not running"):
        _ = node.endpoint


@pytest.mark.asyncio
async def test_embedded_node_is_an_async_context_manager() -> None:
    async with EmbeddedNode() as node, node.client(namespace="x/") as kv:
        await kv.put("k", "v")
        assert await kv.get("k") is not None


@pytest.mark.asyncio
async def test_cancelled_embedded_cluster_start_leaves_no_member_running() -> None:
    cluster = EmbeddedCluster(1)
    start = asyncio.create_task(cluster.__aenter__())
    # Let the task begin to start the cluster.
    await asyncio.sleep(0)
    start.cancel()
    with pytest.raises(asyncio.CancelledError):
        await start
    assert [member.is_running for member in cluster.members] == [False]


@pytest.mark.asyncio
@pytest.mark.processes
async def test_embedded_cluster_over_tls_can_be_partitioned_and_healed() -> None:
    async with EmbeddedCluster(3, tls=True) as cluster:
        follower, other = cluster.followers()
        cluster.partition(follower)
        # Write through a member of the majority, and not through the one that is cut off.
        async with Client(other.endpoint, tls=cluster.tls, timeout=30) as kv:
            await kv.put("k", "v")
        cluster.heal()
        async with Client(follower.endpoint, tls=cluster.tls, timeout=30) as there:
            found = await there.get("k")
        assert found is not None
        assert found.text == "v"
        async with Client(follower.endpoint, timeout=0.5) as plain:
            with pytest.raises(ClientError, match="this port is encrypted"):
                await plain.get("k")


@pytest.mark.asyncio
async def test_fault_injection_proxy_can_delay_requests_and_responses_independently() -> None:
    async with (
        EmbeddedNode() as node,
        node.client() as direct,
        FaultProxy(node.endpoint) as proxy,
        Client(proxy.endpoint, timeout=60) as kv,
        direct.watch("k") as events,
    ):
        await kv.put("k", "1")
        assert (await events.next(60)).text == "1"
        proxy.hold_answers()
        write = asyncio.ensure_future(kv.put("k", "2"))
        # The write has been applied, but the proxy still holds its response.
        assert (await events.next(60)).text == "2"
        assert not write.done()
        proxy.restore()
        await write
        proxy.hold_requests()
        write = asyncio.ensure_future(kv.put("k", "3"))
        with pytest.raises(TimeoutError):
            await events.next(0.2)
        proxy.restore()
        await write
        assert (await events.next(60)).text == "3"


def test_simulated_network_close_ends_idle_connections_before_and_after_tls_handshake(tmp_path: Path) -> None:
    authority = TestAuthority(tmp_path)
    member = authority.server()
    with ExitStack() as sockets:
        with Network() as network:
            network.speak_tls(member.cert, member.key, authority.file)
            port = network.open_port()
            # The target port is never used, because the test sends no request.
            network.add(1, port, behind_port=1)
            before_handshake, after_handshake = (
                sockets.enter_context(socket.create_connection(("127.0.0.1", port), timeout=30)) for _ in range(2)
            )
            secured = authority.context(member).wrap_socket(after_handshake.dup(), server_hostname="127.0.0.1")
            sockets.enter_context(secured)
        for connection in (before_handshake, after_handshake):
            connection.settimeout(30)
            with suppress(ConnectionError):
                # This times out if the network has left the connection open.
                while connection.recv(4096):
                    pass


@pytest.mark.asyncio
async def test_fault_injection_proxy_cut_also_closes_a_connection_that_is_still_being_established(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    connect, dialling = asyncio.open_connection, asyncio.Event()

    async def hang(*_: object) -> None:
        dialling.set()
        await asyncio.Future()

    async with FaultProxy("127.0.0.1:1") as proxy:
        monkeypatch.setattr(asyncio, "open_connection", hang)
        reader, writer = await connect(*proxy.endpoint.split(":"))
        await dialling.wait()
        proxy.cut()
        with suppress(ConnectionError):
            assert await asyncio.wait_for(reader.read(), 30) == b""
        writer.close()


def test_plugin_fixtures_give_each_test_an_empty_store(pytester: pytest.Pytester) -> None:
    pytester.makeconftest('pytest_plugins = ["recipes.testing.plugin"]')
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.asyncio
        @pytest.mark.parametrize("number", [1, 2])
        async def test_it(kv_node, kv, number):
            assert await kv.get("k") is None
            await kv.put("k", "v")
        """
    )
    result = pytester.runpytest_inprocess("-pno:anyio", "-o", "asyncio_default_fixture_loop_scope=function")
    result.assert_outcomes(passed=2)


def test_blocking_fixtures_need_no_asyncio_plugin(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVCTL_USER", "the-developer")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeconftest(
        'import sys; sys.modules["pytest_asyncio"] = None; pytest_plugins = ["recipes.testing.plugin"]'
    )
    pytester.makepyfile(
        """
        import pytest
        from recipes.sync import Client

        @pytest.mark.parametrize("number", [1, 2])
        def test_it(sync_kv, kv_env, number):
            with Client.from_env() as own:
                for kv in (sync_kv, own):
                    assert kv.get("k") is None
                    kv.put("k", "v")
        """
    )
    pytester.runpytest_subprocess(timeout=120).assert_outcomes(passed=2)


@pytest.mark.parametrize("iterations", range(5))
def test_fault_proxy_leaks_no_connection_that_arrives_as_it_closes(iterations: int) -> None:
    async def connect_and_close(target: str, client: socket.socket) -> None:
        async with FaultProxy(target) as proxy:
            client.connect(("127.0.0.1", int(proxy.endpoint.rpartition(":")[2])))
            for _ in range(iterations):
                await asyncio.sleep(0)

    with socket.create_server(("127.0.0.1", 0)) as target, socket.socket() as client:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", ResourceWarning)
            asyncio.run(connect_and_close(f"127.0.0.1:{target.getsockname()[1]}", client))
            gc.collect()
        assert [str(warning.message) for warning in caught] == []


def test_client_fixtures_share_the_node_of_kv_service(pytester: pytest.Pytester) -> None:
    pytester.makeconftest('pytest_plugins = ["recipes.testing.plugin"]')
    pytester.makepyfile(
        """
        import pytest
        from recipes import Service

        @pytest.mark.asyncio
        async def test_it(kv, sync_kv, kv_service):
            svc = Service("shop")
            await kv.put("stock/book", "3")
            sync_kv.put("stock/pen", "4")
            kv_service(svc)
            assert len(await svc.client.range("stock/", prefix=True)) == 2
            with pytest.warns(UserWarning, match="use svc.client"):
                kv_service(Service("mail", namespace="eu/"))
        """
    )
    pytester.runpytest_subprocess(timeout=120).assert_outcomes(passed=1)


@pytest.mark.processes
@needs_linux("the simulation of macOS")
def test_stopped_member_refuses_connections_on_macos() -> None:
    program = """
import socket
from recipes.testing import EmbeddedCluster

with EmbeddedCluster(1) as cluster:
    [member] = cluster.members
    member.kill()
    host, port = member.endpoint.split(":")
    try:
        socket.create_connection((host, int(port)), timeout=5)
    except OSError as error:
        print(type(error).__name__)
"""
    environment = os.environ | {"PYTHONPATH": str(macos.SITE)}
    printed = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert printed == "ConnectionRefusedError\n"
