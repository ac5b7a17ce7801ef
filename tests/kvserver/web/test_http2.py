"""Pages and JSON over HTTP/2, with the library h2 as the client: the same answers and guards as over HTTP/1.1."""

from __future__ import annotations

import json
import time
from pathlib import Path
from unittest.mock import Mock

import pytest
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

from kvserver import limits
from kvserver.proto.rpc_pb2 import RangeResponse
from kvserver.web import routing
from tests.kvserver.web.http2_client import connected
from tests.kvserver.web.support import REFUSAL, Answer, needs_websockets, secure, serving
from tests.support.certificates import TestAuthority
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio


REQUESTS = {
    "health": (200, "GET", "/health?serializable=true", b"", {}),
    "no page": (404, "GET", "/nothing", b"", {}),
    "head": (405, "HEAD", "/version", b"", {}),
    "preflight": (200, "OPTIONS", "/v3/kv/put", b"", {"Origin": "http://friend"}),
    "put": (200, "POST", "/v3/kv/put", b'{"key":"Zm9v"}', {"Origin": "http://friend"}),
    "no JSON": (400, "POST", "/v3/kv/put", b"{", {}),
    "foreign page": (403, "POST", "/v3/kv/put", b"{}", {"Origin": "http://stranger"}),
    "foreign host": (421, "GET", "/version", b"", {"Host": "stranger:1"}),
    "deadline": (504, "POST", "/v3/kv/compaction", b"{}", {"Grpc-Timeout": "1m"}),
    "bad deadline": (400, "POST", "/v3/kv/put", b"{}", {"Grpc-Timeout": "soon"}),
    "too large": (429, "POST", "/v3/kv/put", b" " * 1_200_000, {}),
    "larger than the windows": (200, "POST", "/v3/kv/range", b"{}", {}),
    "lock": (200, "POST", "/v3/lock/lock", b"{}", {}),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_http2_response_equals_the_http1_response(name: str) -> None:
    status, *request = REQUESTS[name]
    flags = {"cors": ("http://friend",), "host_whitelist": ("localhost",), "max_request_bytes": 1024}
    async with serving(**flags) as served, connected(served) as client:
        served.rpcs.range_answer = RangeResponse(kvs=[{"key": bytes(100)}] * 3000).SerializeToString()
        old = await served.connect()
        # Repeat the HTTP/2 request, because the server caches request headers that it has already parsed.
        answers = [await each.request(*request) for each in (old, client, client, client)]
        await old.close()
        assert all(answer.headers.pop("date") for answer in answers)
        assert answers == [Answer(status, answers[0].headers, answers[0].body)] * 4
        assert served.grpc.stream_count == 0


async def test_one_http2_connection_carries_grpc_and_json_with_separate_counters() -> None:
    async with serving() as served, connected(served) as client:
        await client.request("POST", "/etcdserverpb.KV/Put", bytes(5), {"content-type": "application/grpc"})
        await client.request("POST", "/v3/kv/put", b"{}", {"Authorization": "first", "authorization": "second"})
        assert [dict(head.metadata) for head in served.rpcs.heads] == [{}, {b"authorization": b"first"}]
        assert b"kvserver_http_requests_total 2" in (await client.request("GET", "/metrics")).body
        assert sum(counter.started for counter in served.grpc.counters()) == 1
        assert (await client.request("POST", "/etcdserverpb.KV/Put", bytes(5))).status == 415


async def test_http2_gateway_over_tls_never_authenticates_a_user_by_client_certificate(tmp_path: Path) -> None:
    authority = TestAuthority(tmp_path)
    context = authority.context(authority.client("deploy"), protocols=("http/1.1", "h2"))
    flags = {"trusted_ca_file": str(authority.file), "client_cert_auth": True, "host_whitelist": ("other",)}
    async with secure(authority, **flags) as served, connected(served, context) as client:
        assert (await client.request("POST", "/v3/kv/put", b"{}")).status == 200
        served.node.users.enabled = True
        assert (await client.request("POST", "/v3/kv/put", b"{}")).body == REFUSAL
        assert served.rpcs.callers == [""]


async def test_grpc_port_rejects_json_requests_with_415_when_a_separate_http_port_is_configured() -> None:
    async with serving(listen_client_http_urls=("http://127.0.0.1:0",)) as served, connected(served) as client:
        assert (await client.request("POST", "/v3/kv/put", b"{}")).status == 415


async def test_http2_json_stream_is_full_duplex_and_tells_its_handler_of_buffer_drain_and_reset() -> None:
    async with serving() as served, connected(served) as client:
        stream = client.begin("POST", "/v3/lease/keepalive", {"expect": "100-continue"})
        await client.until(lambda: client.answers[stream].status == 100)
        client.h2.send_data(stream, b'{"ID":5}')
        await client.until(lambda: client.answers[stream].body)
        assert client.answers[stream].json == {"result": {"ID": "5", "TTL": "9"}}
        (handler,) = served.rpcs.streams
        lines = 1
        while handler.stream.buffered_bytes <= handler.stream.conn.limits.high_water_bytes:
            handler.stream.send(b"\x10\x05")
            lines += 1
        assert not handler.was_drained.is_set()
        await client.until(lambda: client.answers[stream].body.count(b"\n") == lines)
        assert handler.was_drained.is_set()
        client.h2.reset_stream(stream)
        assert (await client.request("GET", "/version")).status == 200
        assert handler.was_closed.is_set()


async def test_http2_stream_ends_cleanly_after_header_table_size_is_set_to_zero() -> None:
    async with serving() as served, connected(served) as client:
        stream = client.begin("POST", "/v3/lease/keepalive")
        client.h2.send_data(stream, b'{"ID":5}')
        await client.until(lambda: client.answers[stream].body)
        client.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: 0})
        client.h2.end_stream(stream)
        await client.until(lambda: stream in client.ended)
        assert client.answers[stream].body.endswith(b"}\n")
        assert (await client.request("GET", "/version")).status == 200


@pytest.mark.parametrize("length", ["1", "3", "-2", "two"])
async def test_http2_body_that_contradicts_content_length_is_rejected(length: str) -> None:
    async with serving() as served, connected(served) as client:
        stream = client.begin("POST", "/v3/kv/put", {"content-length": length})
        client.h2.send_data(stream, b"{}", end_stream=True)
        assert (await client.request("GET", "/version")).status == 200
        assert (client.resets, served.rpcs.heads) == ({stream: ErrorCodes.PROTOCOL_ERROR}, [])


@pytest.mark.parametrize(("path", "headers"), [("/a b", {}), ("/version", {"a": "1\r\nb: 2"}), ("/", {"a b": "1"})])
async def test_http2_rejects_headers_that_are_invalid_in_http1(path: str, headers: dict[str, str]) -> None:
    async with serving() as served, connected(served) as client:
        assert (await client.request("GET", path, b"", headers)).status == 400


@needs_websockets
async def test_http2_rejects_a_websocket_handshake_and_keeps_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    load = Mock()
    monkeypatch.setattr(routing, "_load_websockets", load)
    async with serving() as served, connected(served) as client:
        # The h2 library would otherwise remove the `upgrade` header.
        client.h2.config.normalize_outbound_headers = False
        answer = await client.request("GET", "/v3/watch", b"", {"upgrade": "websocket"})
        assert (answer.status, answer.body.strip()) == (400, b"400 Bad Request: a WebSocket needs HTTP/1.1")
        assert (await client.request("GET", "/version")).status == 200
    load.assert_not_called()


async def test_http2_client_has_left_once_its_connection_is_closing() -> None:
    async with serving() as served, connected(served) as client:
        await client.round_trip()
        (connection,) = served.grpc._connections
        assert not connection.has_client_left()
        connection._transport.abort()
        assert connection.has_client_left()
        await eventually(lambda: connection._transport is None)
        assert connection.has_client_left()


async def test_http2_resets_only_unary_requests_whose_body_stalls() -> None:
    async with serving() as served, connected(served) as client:
        now = time.monotonic()
        served.grpc._clock = lambda: now
        silent, stalled, slow = (client.begin("POST", "/v3/kv/put") for _ in range(3))
        watch = client.begin("POST", "/v3/watch")
        # This request is complete, but the fake service never responds to it. It must not be reset.
        client.begin("POST", "/v3/kv/compaction", end=True)
        for stream in (stalled, slow, watch):
            client.h2.send_data(stream, b"{")
        for step in range(4):
            client.h2.send_data(slow, b" ")
            await client.round_trip()
            assert client.resets == dict.fromkeys((silent, stalled) if step == 3 else (), ErrorCodes.CANCEL)
            (connection,) = served.grpc._connections
            now += 0.6 * limits.HTTP_BODY_PAUSE_SECONDS if step else 0
            connection.tick(now)
        client.h2.send_data(slow, b"}", end_stream=True)
        await client.until(lambda: slow in client.ended)
        assert client.answers[slow].status == 200


async def test_http2_server_answers_repeated_pings_on_an_idle_connection_and_keeps_it_open() -> None:
    async with serving() as served, connected(served) as client:
        await client.request("GET", "/health")
        for _ in range(10):
            client.h2.ping(bytes(8))
        await client.until(lambda: client.pongs == 10)
        assert json.loads((await client.request("GET", "/health")).body)["health"] == "true"
