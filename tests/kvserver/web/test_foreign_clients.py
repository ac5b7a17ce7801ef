"""curl, h2load, nginx and haproxy reach gRPC, JSON and the pages of a node over TLS."""

from __future__ import annotations

import asyncio
import json
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, nullcontext
from http.client import HTTPSConnection
from pathlib import Path
from queue import SimpleQueue

import grpc
import pytest

from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.rpc_pb2 import PutRequest, PutResponse
from kvserver.wire.client import GrpcConnection
from kvserver.wire.messages import frame_message
from tests.kvserver.web.proxies import PROXIES, Proxy, SecureNode, check_through, installed, secure_node
from tests.kvserver.web.transports import HANDSHAKE
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

GRPC = ("-H", "content-type: application/grpc")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureNode]:
    with secure_node(tmp_path_factory.mktemp("authority")) as running:
        yield running


def need(name: str) -> str:
    return installed(name) or pytest.skip(f"{name} is not installed")


def curl(node: SecureNode, path: str, body: bytes = b"", *flags: str) -> bytes:
    command = [need("curl"), "-sSf", "--cacert", str(node.authority.file), "-w", "%{http_version}", *flags]
    command += ["--data-binary", "@-"] if body else []
    said = subprocess.run([*command, node.process.client_url + path], input=body, stdout=subprocess.PIPE, check=True)
    assert said.stdout.endswith(b"2"), "HTTP/2"
    return said.stdout[:-1]


def test_curl_reaches_health_metrics_grpc_and_json_over_http2(node: SecureNode) -> None:
    assert json.loads(curl(node, "/health"))["health"] == "true"
    assert b"etcd_server_has_leader 1" in curl(node, "/metrics")
    put = frame_message(PutRequest(key=b"c").SerializeToString())
    assert PutResponse.FromString(curl(node, "/etcdserverpb.KV/Put", put, *GRPC)[5:]).header.revision > 1
    value = b64encode(bytes(range(256)) * 5000).decode()
    curl(node, "/v3/kv/put", json.dumps({"key": "Yw==", "value": value}).encode())
    assert json.loads(curl(node, "/v3/kv/range", b'{"key":"Yw=="}'))["kvs"][0]["value"] == value


def test_h2load_reaches_health_grpc_and_json_over_http2(node: SecureNode, tmp_path: Path) -> None:
    (tmp_path / "grpc").write_bytes(frame_message(PutRequest(key=b"h").SerializeToString()))
    (tmp_path / "json").write_text('{"key":"aA=="}')
    curl(node, "/v3/kv/deleterange", b'{"key":"aA=="}')
    for path, *flags in (("/health",), ("/v3/kv/put", "-d", "json"), ("/etcdserverpb.KV/Put", "-d", "grpc", *GRPC)):
        command = [need("h2load"), "-n", "20", *flags, node.process.client_url + path]
        said = subprocess.check_output(command, cwd=tmp_path, text=True)
        assert "Application protocol: h2" in said
        assert "20 succeeded" in said
    assert json.loads(curl(node, "/v3/kv/range", b'{"key":"aA=="}'))["kvs"][0]["version"] == "40"


@pytest.mark.parametrize("name", PROXIES)
def test_reverse_proxy_passes_puts_and_watches_over_grpc_and_json(node: SecureNode, name: str) -> None:
    need(name)
    check_through(name, node, idle_seconds=0)


@pytest.mark.parametrize("name", PROXIES)
def test_lock_call_ends_when_its_client_disconnects_from_the_reverse_proxy(node: SecureNode, name: str) -> None:
    need(name)
    holder, waiter = (json.loads(curl(node, "/v3/lease/grant", b'{"TTL":600}'))["ID"] for _ in range(2))
    lock, start, end = (b64encode(f"{name}-lock{suffix}".encode()).decode() for suffix in ("", "/", "0"))

    def contenders() -> int:
        return len(json.loads(curl(node, "/v3/kv/range", json.dumps({"key": start, "range_end": end}).encode()))["kvs"])

    curl(node, "/v3/lock/lock", json.dumps({"name": lock, "lease": holder}).encode())
    with Proxy(name, node) as proxy:
        with closing(HTTPSConnection("127.0.0.1", proxy.port, context=proxy.context)) as connection:
            connection.request("POST", "/v3/lock/lock", json.dumps({"name": lock, "lease": waiter}))
            until(lambda: contenders() == 2)
        until(lambda: contenders() == 1, "the abandoned call still waits for the lock")


def test_lease_survives_a_burst_of_large_puts_on_its_connection_through_haproxy(node: SecureNode) -> None:
    need("haproxy")
    credentials = grpc.ssl_channel_credentials(node.authority.file.read_bytes())
    renewals: SimpleQueue[bytes | None] = SimpleQueue()
    with Proxy("haproxy", node) as proxy, grpc.secure_channel(proxy.endpoint, credentials) as channel:
        grant = channel.unary_unary(
            "/etcdserverpb.Lease/LeaseGrant", response_deserializer=pb.LeaseGrantResponse.FromString
        )
        lease = grant(pb.LeaseGrantRequest(TTL=8).SerializeToString(), SECONDS_MAX, wait_for_ready=True)
        responses = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")(iter(renewals.get, None))
        put = channel.unary_unary("/etcdserverpb.KV/Put")
        request = pb.PutRequest(key=b"large", value=bytes(1_000_000)).SerializeToString()
        puts = [put.future(request, SECONDS_MAX) for _ in range(60)]
        try:
            while not all(future.done() for future in puts):
                renewals.put(pb.LeaseKeepAliveRequest(ID=lease.ID).SerializeToString())
                assert pb.LeaseKeepAliveResponse.FromString(next(responses)).TTL == 8
            assert [future.exception() for future in puts] == [None] * 60
        finally:
            renewals.put(None)


@pytest.mark.parametrize("name", PROXIES)
def test_client_probes_its_watches_only_behind_a_proxy(name: str, node: SecureNode) -> None:
    need(name)

    async def is_direct(port: int) -> bool:
        context = node.authority.context()
        context.set_alpn_protocols(["h2"])
        connection = await GrpcConnection.connect("127.0.0.1", port, ssl=context, timeout_seconds=60)
        await connection.close()
        return connection.is_direct

    with Proxy(name, node) as proxy:
        assert [asyncio.run(is_direct(port)) for port in (node.process.port, proxy.port)] == [True, False]


@pytest.mark.parametrize("name", [*PROXIES, None])
def test_https_page_opens_a_websocket_over_tls(name: str | None, node: SecureNode) -> None:
    if name is not None:
        need(name)
    headers = HANDSHAKE | {"Host": "store.test", "Origin": "https://store.test", "User-Agent": "Mozilla/5.0"}
    with (
        nullcontext(node.process) if name is None else Proxy(name, node) as front,
        closing(HTTPSConnection("127.0.0.1", front.port, context=node.authority.context())) as connection,
    ):
        connection.request("GET", "/v3/watch", headers=headers)
        assert connection.getresponse().status == 101
