"""The gRPC channels, against servers in this process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest
import trustme
from google.protobuf import descriptor_pb2, descriptor_pool

from recipes import sync
from recipes.integrations.grpc import AsyncChannel, Channel
from tests.recipes.integrations.conftest import register
from tests.support.processes import refusing_port
from tests.support.waiting import until


class Server:
    """Echoes requests, or fails them with ``code`` and the text of a failed connect, as a forwarding server does."""

    def __init__(self, code: Any = None, credentials: Any = None) -> None:
        self.received: list[bytes] = []

        def echo(request: bytes, context: Any) -> bytes:
            self.received.append(request)
            if code is not None:
                context.abort(code, "failed to connect to all addresses")
            return request

        methods = {name: grpc.unary_unary_rpc_method_handler(echo) for name in ("Get", "Reserve", "Declared")}
        methods["Split"] = grpc.unary_stream_rpc_method_handler(lambda request, _: iter(request.split()))
        methods["Join"] = grpc.stream_unary_rpc_method_handler(lambda requests, _: b"".join(requests))
        methods["Chat"] = grpc.stream_stream_rpc_method_handler(lambda requests, _: requests)
        self.server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("t.Stock", methods)])
        if credentials is None:
            port = self.server.add_insecure_port("127.0.0.1:0")
        else:
            port = self.server.add_secure_port("127.0.0.1:0", credentials)
        self.address = f"127.0.0.1:{port}"
        self.server.start()


Start = Callable[..., Server]
Unary = Callable[[str, bytes], bytes]


@pytest.fixture
def server() -> Iterator[Start]:
    started: list[Server] = []

    def start(*args: Any) -> Server:
        started.append(Server(*args))
        return started[-1]

    yield start
    for each in started:
        each.server.stop(None).wait()


@pytest.fixture(params=["blocking", "aio"])
def unary(request: pytest.FixtureRequest, cluster: sync.Client) -> Iterator[Unary]:
    if request.param == "blocking":
        with Channel(cluster, "payments", idempotent=["Get"]) as channel:
            yield lambda name, value: channel.unary_unary(f"/t.Stock/{name}", _registered_method=True)(
                value, timeout=60
            )
        return
    pool = AsyncChannel(cluster, "payments", idempotent=["Get"])

    async def call(name: str, value: bytes) -> Any:
        return await pool.unary_unary(f"/t.Stock/{name}")(value, timeout=60)

    with asyncio.Runner() as runner:
        yield lambda name, value: runner.run(call(name, value))
        runner.run(pool.close())


def test_a_failed_connect_is_retried_for_any_method(unary: Unary, cluster: sync.Client, server: Start) -> None:
    register(cluster, f"127.0.0.1:{refusing_port()}", server().address)
    assert unary("Reserve", b"1") == b"1"


def test_unavailable_is_retried_only_if_idempotent(unary: Unary, cluster: sync.Client, server: Start) -> None:
    file = descriptor_pb2.FileDescriptorProto(name="stock.proto", package="t", message_type=[{"name": "M"}])
    declared = file.service.add(name="Stock").method.add(name="Declared", input_type=".t.M", output_type=".t.M")
    declared.options.idempotency_level = descriptor_pb2.MethodOptions.IDEMPOTENT
    descriptor_pool.Default().Add(file)
    bad, good = server(grpc.StatusCode.UNAVAILABLE), server()
    register(cluster, bad.address, good.address)
    assert (unary("Get", b"1"), unary("Declared", b"2")) == (b"1", b"2")
    with pytest.raises(grpc.RpcError):
        unary("Reserve", b"3")
    assert (bad.received, good.received) == ([b"1", b"2", b"3"], [b"1", b"2"])


def test_other_statuses_are_not_retried(unary: Unary, cluster: sync.Client, server: Start) -> None:
    register(cluster, server(grpc.StatusCode.INTERNAL).address, server().address)
    with pytest.raises(grpc.RpcError) as info:
        unary("Get", b"1")
    assert info.value.code() is grpc.StatusCode.INTERNAL


def test_no_instance_is_unavailable_and_names_the_service(unary: Unary) -> None:
    with pytest.raises(grpc.RpcError, match="service 'payments' has no available instance") as info:
        unary("Get", b"1")
    assert info.value.code() is grpc.StatusCode.UNAVAILABLE


def test_blocking_streams_futures_and_departed_instances(cluster: sync.Client, server: Start) -> None:
    register(cluster, server().address)
    with sync.Registry(cluster).discover("payments") as view, Channel(cluster, view) as channel:
        assert list(channel.unary_stream("/t.Stock/Split")(b"a b")) == [b"a", b"b"]
        assert channel.stream_unary("/t.Stock/Join").with_call(request_iterator=iter([b"a", b"b"]))[0] == b"ab"
        assert list(channel.stream_stream("/t.Stock/Chat")(iter([b"a"]))) == [b"a"]
        assert channel.unary_unary("/t.Stock/Get").future(b"a").result() == b"a"
        until(lambda: not view._inner._outstanding)
        moved = server()
        register(cluster, moved.address)
        view.wait_for(lambda view: view.available[0].address == moved.address, timeout=60)
        channel.unary_unary("/t.Stock/Get")(b"b")
        assert list(channel._channels) == [("0", moved.address)]


@pytest.mark.asyncio
async def test_async_streams_and_cancellation(cluster: sync.Client, server: Start) -> None:
    register(cluster, server().address)
    async with AsyncChannel(cluster, "payments") as channel:
        assert [part async for part in channel.unary_stream("/t.Stock/Split")(b"a b")] == [b"a", b"b"]
        join = channel.stream_unary("/t.Stock/Join")()
        await join.write(b"a")
        await join.done_writing()
        assert (await join, await join.code()) == (b"a", grpc.StatusCode.OK)
        chat, ended = channel.stream_stream("/t.Stock/Chat")(), asyncio.Event()
        chat.add_done_callback(lambda _: ended.set())
        await chat.write(b"a")
        assert await chat.read() == b"a"
        view = channel._resolver._opened["payments"].view
        assert view._outstanding == {"0": 1}
        assert chat.cancel()
        await ended.wait()
        assert (chat.cancelled(), view._outstanding) == (True, {})


def test_certificates_are_verified_against_the_service_name(cluster: sync.Client, server: Start) -> None:
    ca = trustme.CA()
    leaf = ca.issue_cert("payments")
    secure = server(
        None, grpc.ssl_server_credentials([(leaf.private_key_pem.bytes(), leaf.cert_chain_pems[0].bytes())])
    )
    register(cluster, secure.address)
    register(cluster, secure.address, service="billing")
    credentials = grpc.ssl_channel_credentials(ca.cert_pem.bytes())
    with Channel(cluster, "payments", credentials=credentials) as channel:
        assert channel.unary_unary("/t.Stock/Get")(b"1") == b"1"
        # grpcio shares connections between channels, so the verified one stays open.
        with Channel(cluster, "billing", credentials=credentials) as other, pytest.raises(grpc.RpcError):
            other.unary_unary("/t.Stock/Get")(b"2")
        with grpc.secure_channel(secure.address, credentials) as plain, pytest.raises(grpc.RpcError):
            plain.unary_unary("/t.Stock/Get")(b"3")
    assert secure.received == [b"1"]
