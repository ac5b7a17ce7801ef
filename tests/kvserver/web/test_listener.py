"""The listener: which protocol a connection speaks, and what happens to those that speak none."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import uvloop

from kvserver import limits
from kvserver.errors import StartupError
from kvserver.proto.rpc_pb2 import PutRequest, PutResponse
from kvserver.web import connections, listener
from kvserver.web.listener import Listener, ListenError, detect_protocol
from kvserver.wire.client import GrpcConnection
from tests.kvserver.web.support import Served, serving
from tests.support.platforms import needs_linux
from tests.support.waiting import eventually

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS = b"\x00\x00\x00\x04\x00\x00\x00\x00\x00"


@pytest.fixture(autouse=True)
def frequent_sweeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deadlines are looked at by timers; the tests need not wait for theirs."""
    monkeypatch.setattr(listener, "SWEEP_SECONDS", 0.05)
    monkeypatch.setattr(connections, "SWEEP_SECONDS", 0.05)


PUT = b'POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n{"key":"Zm9v"}'


@pytest.mark.parametrize("method", [b"GET", b"POST", b"PUT", b"HEAD", b"DELETE", b"OPTIONS", b"PATCH"])
def test_detect_protocol_recognises_an_http_method_only_once_complete(method: bytes) -> None:
    line = method + b" / HTTP/1.1"
    for size in range(1, len(method) + 1):
        assert detect_protocol(line[:size]) is None
    assert detect_protocol(line[: len(method) + 1]) == "http"


def test_detect_protocol_recognises_the_http2_preface_only_after_14_bytes() -> None:
    for size in range(1, 14):
        assert detect_protocol(PREFACE[:size]) is None
    assert detect_protocol(PREFACE[:14]) == "grpc"


@pytest.mark.parametrize("data", [b"\x00", b"hello", b"GETX /", b"PRIX", b"get / HTTP/1.1", b"\xff" * 24, b" GET /"])
def test_detect_protocol_classifies_garbage_immediately(data: bytes) -> None:
    assert detect_protocol(data) == "garbage"


async def put_by_grpc(served: Served) -> None:
    connection = await GrpcConnection.connect("127.0.0.1", served.port)
    try:
        request = PutRequest(key=b"k", value=b"v").SerializeToString()
        answer = PutResponse.FromString(await connection.unary(b"/etcdserverpb.KV/Put", request, timeout_seconds=60))
        assert answer.header.revision >= 2
    finally:
        await connection.close()


async def put_by_http(served: Served) -> None:
    client = await served.connect()
    answer = await client.request("POST", "/v3/kv/put", b'{"key":"Zm9v"}')
    assert answer.status == 200
    await client.close()


@pytest.mark.asyncio
async def test_grpc_and_http_are_served_on_one_port() -> None:
    async with serving() as served:
        await put_by_grpc(served)
        await put_by_http(served)
        assert served.grpc.connections_accepted == 1


def test_grpc_and_http_are_served_on_one_port_under_uvloop() -> None:
    async def main() -> None:
        async with serving() as served:
            await put_by_grpc(served)
            await put_by_http(served)
            client = await served.connect()
            await client.send(b"\x00\x03\x01\x02\x00")
            assert await client.ended() == b""
            await client.close()

    uvloop.run(main())


@pytest.mark.asyncio
async def test_listener_detects_grpc_when_the_preface_is_split_at_any_byte() -> None:
    async with serving() as served:

        async def one(size: int) -> None:
            client = await served.connect()
            await client.send(PREFACE[:size])
            await asyncio.sleep(0.02)
            await client.send(PREFACE[size:] + SETTINGS)
            answer = await asyncio.wait_for(client.reader.readexactly(9), 10)
            assert answer[3] == 4, "the server's SETTINGS"
            await client.close()

        await asyncio.gather(*(one(size) for size in range(1, len(PREFACE))))
        assert served.grpc.connections_accepted == len(PREFACE) - 1


@pytest.mark.asyncio
async def test_listener_detects_http_when_the_request_is_split_at_any_byte() -> None:
    async with serving() as served:

        async def one(size: int) -> None:
            client = await served.connect()
            await client.send(PUT[:size])
            await asyncio.sleep(0.02)
            await client.send(PUT[size:])
            assert (await client.answer()).status == 200
            await client.close()

        await asyncio.gather(*(one(size) for size in range(1, len(PUT))))


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"\x00\x01\x02", "speaks neither gRPC"),
        (b"HELLO\r\n", "speaks neither gRPC"),
    ],
)
async def test_listener_logs_an_unknown_protocol_and_closes_only_that_connection(
    data: bytes, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving() as served:
        other = await served.connect()
        assert (await other.request("GET", "/version")).status == 200
        client = await served.connect()
        peer = client.writer.get_extra_info("sockname")
        with caplog.at_level(logging.WARNING):
            await client.send(data)
            assert await client.ended() == b""
        (record,) = [record for record in caplog.records if record.name == "kvserver.web.listener"]
        text = record.getMessage()
        assert reason in text
        assert f"127.0.0.1:{peer[1]}" in text
        assert repr(data) in text
        assert (await other.request("GET", "/version")).status == 200
        await put_by_grpc(served)
        await other.close()
        await client.close()


@pytest.mark.asyncio
async def test_listener_drops_a_connection_that_ends_before_its_first_byte() -> None:
    async with serving() as served:
        for _ in range(20):
            client = await served.connect()
            client.writer.write_eof()
            assert await client.ended() == b""
            await client.close()
        await put_by_http(served)


@pytest.mark.asyncio
@needs_linux("TCP_INFO")
@pytest.mark.parametrize("checks", [0, 3], ids=["immediately", "later"])
async def test_listener_closes_a_connection_that_ends_before_protocol_detection(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, checks: int
) -> None:
    detect = Mock(wraps=detect_protocol)
    monkeypatch.setattr(listener, "detect_protocol", detect)
    async with serving() as served:
        client = await served.connect()
        await client.send(b"PO")
        await eventually(lambda: detect.call_count >= checks)
        client.writer.write_eof()
        assert await client.ended() == b""
        assert "disconnected before its protocol could be detected" in caplog.text
        await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize("data", [b"", b"P", b"PRI *"])
async def test_listener_times_out_silent_clients_while_serving_others(
    data: bytes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now = 1000.0
    monkeypatch.setattr(listener, "time", SimpleNamespace(monotonic=lambda: now))
    async with serving() as served:
        silent = [await served.connect() for _ in range(50)]
        for client in silent:
            await client.send(data)
        await put_by_http(served)
        await put_by_grpc(served)
        now += limits.HTTP_FIRST_BYTES_SECONDS + 1
        for client in silent:
            assert await client.ended() == b""
            await client.close()
        assert "timed out before its protocol could be detected" in caplog.text
        assert len([r for r in caplog.records if "timed out before" in r.message]) <= 20, "log lines are limited"


@pytest.mark.asyncio
async def test_slow_http_request_head_times_out_but_idle_connections_stay_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "HTTP_HEAD_SECONDS", 0.5)
    async with serving() as served:
        idle = await served.connect()
        assert (await idle.request("GET", "/version")).status == 200
        slow = await served.connect()
        await slow.send(b"GET /version HTTP/1.1\r\nHost: x\r\n")
        assert await slow.ended() == b""
        again = await served.connect()
        assert (await again.request("GET", "/version")).status == 200
        await again.send(b"GET /ver")
        assert await again.ended() == b""
        assert (await idle.request("GET", "/version")).status == 200
        for client in (idle, slow, again):
            await client.close()


@pytest.mark.asyncio
async def test_stalled_http_request_body_closes_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HTTP_BODY_PAUSE_SECONDS", 0.5)
    async with serving() as served:
        client = await served.connect()
        await client.send(PUT[:-3])
        assert await client.ended() == b""
        await client.close()


@pytest.mark.asyncio
async def test_sweep_spares_a_connection_that_tornado_has_not_begun_to_serve() -> None:
    served = connections.HttpConnections(Mock())
    stream = Mock()
    served._served.add(connections._TornadoConnection(stream))
    served._sweep()
    served._timer.cancel()
    stream.close.assert_not_called()


@pytest.mark.asyncio
async def test_limit_for_a_stalled_body_spares_a_request_that_awaits_its_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "HTTP_BODY_PAUSE_SECONDS", 0.5)
    async with serving() as served:
        # The connections are checked in no fixed order, so there are several of each kind.
        waiting = [await served.connect() for _ in range(10)]
        stalled = [await served.connect() for _ in range(3)]
        # A chunked body keeps the request off the fast path, which has no timeout for a stalled body.
        head = b"POST /v3/kv/compaction HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        for client in waiting:
            await client.send(head + b"2\r\n{}\r\n0\r\n\r\n")
        await eventually(lambda: len(served.rpcs.waiting) == len(waiting))
        for client in stalled:
            await client.send(PUT[:-3])
        for client in stalled:
            assert await client.ended() == b""

        for responder, stream_id in served.rpcs.waiting:
            responder.respond(stream_id, b"")
        for client in waiting:
            assert (await client.answer()).status == 200
        for client in waiting + stalled:
            await client.close()


@pytest.mark.asyncio
async def test_listener_reports_a_port_in_use_with_the_flag_url_and_a_fix() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        url = f"http://127.0.0.1:{taken.getsockname()[1]}"
        refused = Listener("listen-client-urls", ("http://127.0.0.1:0", url), grpc=None, http=lambda sock, peer: None)
        with pytest.raises(ListenError, match="bind: address already in use") as caught:
            refused.bind()
        assert isinstance(caught.value, StartupError)
        assert f"--listen-client-urls={url}: listen tcp 127.0.0.1:" in str(caught.value)
        assert "choose another port" in str(caught.value)
        assert refused.urls == ()


@pytest.mark.asyncio
async def test_listener_serves_several_urls_and_unix_sockets(tmp_path: Path) -> None:
    path = tmp_path / "kv.sock"
    left_behind = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    left_behind.bind(str(path))
    left_behind.close()
    async with serving(listen_metrics_urls=("http://127.0.0.1:0", f"unix://{path}")) as served:
        reader, writer = await asyncio.open_unix_connection(str(path))
        writer.write(b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        assert (await reader.read()).startswith(b"HTTP/1.1 200 OK")
        writer.close()
        await writer.wait_closed()
        assert len(served.metrics_urls) == 2
    assert not path.exists()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
@pytest.mark.asyncio
async def test_wildcard_address_listens_on_ipv4_and_ipv6(host: str, caplog: pytest.LogCaptureFixture) -> None:
    async with serving(listen_metrics_urls=(f"http://{host}:0",)) as served:
        url = served.metrics_urls[0]
        assert url.startswith(f"http://{host}:")
        for address in ("127.0.0.1", "::1"):
            reader, writer = await asyncio.open_connection(address, int(url.rpartition(":")[2]))
            writer.write(b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            assert (await reader.read()).startswith(b"HTTP/1.1 200 OK")
            writer.close()
            await writer.wait_closed()
        reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        port = writer.get_extra_info("sockname")[1]
        with caplog.at_level("WARNING"):
            writer.write(b"garbage")
            assert await reader.read() == b""
        assert f"closed the connection of 127.0.0.1:{port}:" in caplog.text
        writer.close()
        await writer.wait_closed()


def test_wildcard_address_falls_back_to_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    async def bound() -> tuple[str, ...]:
        listener_ = Listener("x", ("http://0.0.0.0:0",), grpc=None, http=lambda sock, peer: None)
        listener_.bind()
        try:
            return tuple(sock.family.name for sock in listener_._sockets)
        finally:
            listener_.close()

    real = socket.socket.bind

    class NoIpv6(socket.socket):
        def bind(self, address: object) -> None:
            if self.family == socket.AF_INET6:
                raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
            real(self, address)  # type: ignore[arg-type]

    monkeypatch.setattr(listener.socket, "socket", NoIpv6)  # type: ignore[attr-defined]
    monkeypatch.setattr(listener.socket, "has_dualstack_ipv6", lambda: True)  # type: ignore[attr-defined]
    with asyncio.Runner(loop_factory=None) as runner:
        assert runner.run(bound()) == ("AF_INET",)


@pytest.mark.asyncio
async def test_grpc_on_the_metrics_port_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    async with serving(listen_metrics_urls=("http://127.0.0.1:0",)) as served:
        port = int(served.metrics_urls[0].rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(PREFACE)
        assert await reader.read() == b""
        assert "speaks gRPC to --listen-metrics-urls, which serves HTTP only" in caplog.text
        writer.close()
        await writer.wait_closed()


@pytest.mark.asyncio
async def test_listener_pauses_accepting_at_the_connection_limit_and_resumes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(limits, "ACCEPT_PAUSE_SECONDS", 0.05)
    monkeypatch.setattr("kvserver.web.server.connections_max", lambda: 3)
    async with serving() as served:
        first = [await served.connect() for _ in range(3)]
        for client in first:
            assert (await client.request("GET", "/version")).status == 200
        late = await served.connect()
        await late.send(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
        await eventually(lambda: "limit of 3 open connections" in caplog.text)
        await first[0].close()
        assert (await late.answer()).status == 200
        for client in (*first[1:], late):
            await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize(("flag", "reserved"), [("listen_client_http_urls", 0), ("listen_metrics_urls", 2)])
async def test_silent_connections_of_all_ports_count_towards_one_limit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, flag: str, reserved: int
) -> None:
    monkeypatch.setattr("kvserver.web.server.connections_max", lambda: 3)
    monkeypatch.setattr(limits, "METRICS_CONNECTIONS_RESERVED", 2)
    async with serving(**{flag: ("http://127.0.0.1:0",)}) as served:
        (other_url,) = served.http_urls + served.metrics_urls
        with ExitStack() as stack:
            for port, pauses in ((served.port, 1), (int(other_url.rpartition(":")[2]), 2)):
                for _ in range(6):
                    stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                await eventually(
                    lambda pauses=pauses: sum(bool(one._paused) for one in served.web._listeners) == pauses
                )
            assert sum(one.pending_count for one in served.web._listeners) == 3 + reserved
    assert f"limit of {3 + reserved} open connections" in caplog.text


@pytest.mark.asyncio
@needs_linux("/proc")
async def test_closed_connections_leak_no_file_descriptors() -> None:
    async with serving() as served:
        await put_by_http(served)
        before = len(os.listdir("/proc/self/fd"))
        for data in (b"\x00", b"\x16\x03", PUT, b"GET /x HTTP/1.0\r\n\r\n"):
            for _ in range(5):
                client = await served.connect()
                await client.send(data)
                await client.reader.read(1)
                await client.close()
        await eventually(lambda: len(os.listdir("/proc/self/fd")) <= before)
