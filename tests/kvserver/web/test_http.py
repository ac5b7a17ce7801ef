"""The HTTP side without a node: routing, CORS, hosts, metadata, streams, limits, pages, shutdown."""

from __future__ import annotations

import asyncio
import base64
import json
import time
import weakref

import pytest
import tornado

from kvserver import errors
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.proto.rpc_pb2 import PutRequest, RangeResponse, ResponseHeader
from kvserver.web.gateway import PREFIXES, StreamCall, build_routes
from kvserver.wire.client import GrpcConnection
from tests.kvserver.web.support import HAS_WEBSOCKETS, EchoStream, serving
from tests.support.waiting import SECONDS_MAX, eventually

pytestmark = pytest.mark.slow

PUT_BODY = b'{"key":"Zm9v","value":"YmFy"}'


def test_gateway_routes_map_paths_to_their_rpcs() -> None:
    routes = build_routes({})
    assert len(routes) == 51
    assert routes["kv/put"].path == b"/etcdserverpb.KV/Put"
    assert routes["kv/lease/revoke"] is routes["lease/revoke"]
    assert routes["election/observe"].server_streaming
    assert routes["watch"].client_streaming


@pytest.mark.asyncio
@pytest.mark.parametrize("prefix", ["/v3", "/v3beta", "/v3alpha"])
async def test_gateway_serves_every_api_prefix(prefix: str) -> None:
    async with serving() as served:
        client = await served.connect()
        assert (await client.request("POST", f"{prefix}/kv/put", PUT_BODY)).json == {"header": {"revision": "2"}}
        answer = await client.request("POST", f"{prefix}/kv/range", b'{"key":"Zm9v"}')
        assert answer.json == {"header": {"revision": "7"}, "kvs": [{"key": "Zm9v", "value": "YmFy"}], "count": "1"}
        assert answer.headers["grpc-metadata-content-type"] == "application/grpc"
        await client.close()


@pytest.mark.asyncio
async def test_pipelined_http_requests_get_responses_in_order() -> None:
    async with serving() as served:
        client = await served.connect()
        bodies = [b'{"key":"%b"}' % key for key in (b"AAAA", b"BBBB", b"CCCC")]
        request = b"".join(
            b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
            for body in bodies
        )
        await client.send(request + b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
        revisions = [(await client.answer()).json["header"] for _ in bodies]
        assert revisions == [{"revision": "2"}, {"revision": "3"}, {"revision": "4"}]
        assert "etcdserver" in (await client.answer()).json
        await client.close()


@pytest.mark.asyncio
async def test_half_closed_http_client_gets_its_response() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(b"POST /v3/kv/compaction HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}")
        client.writer.write_eof()
        await eventually(lambda: served.rpcs.waiting)
        conn, stream_id = served.rpcs.waiting[0]
        conn.respond(stream_id, b"")
        assert (await client.answer()).status == 200
        assert await client.ended() == b""
        await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize("pause", [False, True])
async def test_hundreds_of_pipelined_http_puts_get_responses_in_order(pause: bool) -> None:
    async with serving() as served:
        client = await served.connect()
        requests = []
        for number in range(200):
            body = b'{"key":"%b"}' % base64.b64encode(b"%06d" % number)
            requests.append(b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        for request in requests:
            await client.send(request)
            if pause:
                await asyncio.sleep(0)
        for number in range(200):
            assert (await client.answer()).json == {"header": {"revision": str(number + 2)}}
        await client.close()


@pytest.mark.asyncio
async def test_http_response_larger_than_the_socket_buffer_arrives_whole() -> None:
    kvs = [KeyValue(key=b"k", value=b"v" * 1_000_000) for _ in range(9)]
    async with serving() as served:
        served.rpcs.range_answer = RangeResponse(header=ResponseHeader(revision=5), kvs=kvs).SerializeToString()
        client = await served.connect()
        for _ in range(3):
            await client.send(b'POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n{"key":"Zm9v"}')
            await asyncio.sleep(0.05)
            assert len((await client.answer()).json["kvs"]) == 9  # type: ignore[arg-type]
        await client.close()


@pytest.mark.asyncio
async def test_http_server_accepts_chunked_bodies_and_expect_continue() -> None:
    async with serving() as served:
        client = await served.connect()
        head = b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        await client.send(
            head + b"5\r\n" + PUT_BODY[:5] + b"\r\n%x\r\n" % (len(PUT_BODY) - 5) + PUT_BODY[5:] + b"\r\n0\r\n\r\n"
        )
        assert (await client.answer()).status == 200
        await client.send(
            b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n" % len(PUT_BODY)
        )
        assert (await client.head())[0] == 100
        await client.send(PUT_BODY)
        assert (await client.answer()).status == 200
        await client.close()


@pytest.mark.asyncio
async def test_http_server_honours_http_1_0_keep_alive_and_connection_close() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(b"GET /version HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        answer = await client.answer()
        assert (answer.status, answer.headers["connection"]) == (200, "keep-alive")
        await client.send(b"GET /version HTTP/1.0\r\n\r\n")
        assert b"Connection: close" in await client.ended()
        await client.close()
        client = await served.connect()
        answer = await client.request("POST", "/v3/kv/put", PUT_BODY, {"Connection": "close"})
        assert answer.headers["connection"] == "close"
        assert await client.ended() == b""
        await client.close()


@pytest.mark.asyncio
async def test_http_request_without_a_host_header_gets_400() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(b"GET /version HTTP/1.1\r\n\r\n")
        assert b"400 Bad Request: missing required Host header" in await client.ended()
        await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "head",
    [
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: x\r\n\r\n",
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\n",
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"GET /version HTTP/9.9\r\nHost: x\r\n\r\n",
        b"GET /version\r\n\r\n",
        b"GET /version HTTP/1.1\r\nHost : x\r\n\r\n",
        b"GET /version HTTP/1.1\r\nHost: x\r\n folded\x00\r\n\r\n",
        b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
    ],
)
async def test_malformed_http_request_closes_only_its_own_connection(head: bytes) -> None:
    async with serving() as served:
        other = await served.connect()
        client = await served.connect()
        await client.send(head)
        answer = await client.ended()
        assert answer.startswith(b"HTTP/1.1 400") or answer == b""
        assert (await other.request("GET", "/version")).status == 200
        await client.close()
        await other.close()


@pytest.mark.asyncio
async def test_oversized_request_headers_close_the_connection() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(b"GET /version HTTP/1.1\r\nHost: x\r\nX: " + b"a" * 70_000)
        answer = await client.ended()
        assert answer.startswith(b"HTTP/1.1 431 Request Header Fields Too Large\r\n")
        assert answer.endswith(b"may have 65536 bytes\n")
        await client.close()


@pytest.mark.asyncio
async def test_oversized_messages_and_bodies_get_the_grpc_size_error() -> None:
    async with serving(max_request_bytes=1000) as served:
        client = await served.connect()
        most = 1000 + 524_288
        body = b'{"key":"YQ==","value":"' + b"AAAA" * 180_000 + b'"}'
        answer = await client.request("POST", "/v3/kv/put", body)
        assert answer.status == 429
        assert answer.json["message"] == f"grpc: received message larger than max (540007 vs. {most})"
        body = b'{"key":"YQ==","value":"' + b"AAAA" * 300_000 + b'"}'
        answer = await client.request("POST", "/v3/kv/put", body)
        assert answer.status == 429
        assert answer.json["message"] == f"grpc: received message larger than max ({len(body)} vs. {most})"
        assert (await client.request("GET", "/version")).status == 200, "the connection is still good"
        await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize(("path", "status"), [("watch", 500), ("lock/lock", 400)])
async def test_stream_whose_first_request_is_malformed_never_starts_and_is_freed_before_its_deadline(
    monkeypatch: pytest.MonkeyPatch, path: str, status: int
) -> None:
    calls = []
    receive = StreamCall.receive

    def remember(call: StreamCall, data: bytes) -> None:
        calls.append(weakref.ref(call))
        receive(call, data)

    monkeypatch.setattr(StreamCall, "receive", remember)
    async with serving() as served:
        client = await served.connect()
        assert (await client.request("POST", f"/v3/{path}", b"hello", {"Grpc-Timeout": "1H"})).status == status
        assert await client.ended() == b""
        await client.close()
        await eventually(lambda: calls[0]() is None)
    assert not served.rpcs.streams


@pytest.mark.asyncio
async def test_gateway_passes_http_headers_on_as_grpc_metadata() -> None:
    async with serving() as served:
        client = await served.connect()
        headers = {
            "Authorization": "Bearer t",
            "Grpc-Metadata-HasLeader": "true",
            "Grpc-Timeout": "200S",
            "X-Other": "Bearer,t",
            "Sec-WebSocket-Protocol": "chat",
        }
        assert (await client.request("POST", "/v3/kv/put", PUT_BODY, headers)).status == 200
        assert (await client.request("POST", "/v3/kv/put", PUT_BODY)).status == 200
        with_headers, without = served.rpcs.heads
        assert dict(with_headers.metadata) == {b"authorization": b"Bearer t", b"hasleader": b"true"}
        assert with_headers.timeout_seconds == 200.0
        assert with_headers.path == b"/etcdserverpb.KV/Put"
        assert dict(without.metadata) == {}
        assert without.timeout_seconds is None
        await client.close()


@pytest.mark.asyncio
async def test_gateway_uses_the_first_value_of_a_repeated_header() -> None:
    first = {"Authorization": "a", "Grpc-Metadata-Hasleader": "true", "Grpc-Timeout": "50S"}
    async with serving() as served:
        client = await served.connect()
        await client.request("POST", "/v3/kv/put", b"{}", first | {name.lower(): "60S" for name in first})
        (head,) = served.rpcs.heads
        assert (head.metadata, head.timeout_seconds) == ({b"authorization": b"a", b"hasleader": b"true"}, 50)
        await client.close()


@pytest.mark.asyncio
async def test_gateway_call_past_its_deadline_gets_a_single_504_response() -> None:
    async with serving() as served:
        client = await served.connect()
        answer = await client.request("POST", "/v3/kv/compaction", b"{}", {"Grpc-Timeout": "20m"})
        assert answer.status == 504
        assert answer.json == {"error": "context deadline exceeded", "code": 4, "message": "context deadline exceeded"}
        conn, stream_id = served.rpcs.waiting[0]
        conn.respond(stream_id, b"")
        assert (await client.request("GET", "/version")).status == 200
        await client.close()


@pytest.mark.asyncio
async def test_http_server_keeps_serving_after_a_handler_responds_to_a_disconnected_client() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(b"POST /v3/kv/compaction HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}")
        await eventually(lambda: served.rpcs.waiting)
        conn, stream_id = served.rpcs.waiting[0]
        await client.close()
        for _ in range(10):
            await asyncio.sleep(0)
        conn.respond(stream_id, b"")
        other = await served.connect()
        assert (await other.request("GET", "/version")).status == 200
        await other.close()


@pytest.mark.asyncio
async def test_exception_in_an_http_gateway_handler_is_logged_and_returns_500(caplog: pytest.LogCaptureFixture) -> None:
    async with serving() as served:
        client = await served.connect()
        answer = await client.request("POST", "/v3/kv/txn", b"{}")
        assert (answer.status, answer.json["code"]) == (500, 13)
        assert "boom" not in answer.body.decode()
        assert "the handler of /etcdserverpb.KV/Txn failed" in caplog.text
        await client.close()


@pytest.mark.asyncio
async def test_gateway_refuses_a_websocket_with_an_old_tornado(monkeypatch: pytest.MonkeyPatch) -> None:
    if HAS_WEBSOCKETS:
        monkeypatch.setattr(tornado, "version_info", (6, 5, 6, 0))
    async with serving() as served:
        client = await served.connect()
        answer = await client.request("GET", "/v3/watch", headers={"Connection": "Upgrade", "Upgrade": "websocket"})
        assert answer.status == 501
        assert f"WebSockets need Tornado 6.6 or later, but the server has {tornado.version};" in answer.body.decode()
        await client.close()


@pytest.mark.asyncio
async def test_gateway_returns_501_for_an_unimplemented_rpc() -> None:
    async with serving() as served:
        client = await served.connect()
        answer = await client.request("POST", "/v3/auth/enable", b"{}")
        assert (answer.status, answer.json["code"]) == (501, 12)
        assert answer.json["message"] == "unknown method AuthEnable for service etcdserverpb.Auth"
        await client.send(b"POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}")
        assert (await client.head())[0] == 501
        line = await client.chunk()
        assert line.endswith(b"\n")
        missing = "unknown method Snapshot for service etcdserverpb.Maintenance"
        assert json.loads(line)["error"] == {
            "code": 12,
            "message": missing,
            # Clients that were written for etcd 3.5 read the following fields.
            "grpc_code": 12,
            "http_code": 501,
            "http_status": "Not Implemented",
        }
        await client.close()


# -- streams ----------------------------------------------------------------------------------------------------------

STREAM_HEAD = b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.mark.asyncio
async def test_gateway_stream_responds_per_message_while_the_request_is_still_open() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(STREAM_HEAD + b'b\r\n{"ID":"5"} \r\n')
        status, headers = await client.head()
        assert (status, headers["transfer-encoding"]) == (200, "chunked")
        assert await client.chunk() == b'{"result":{"ID":"5","TTL":"9"}}\n'
        await client.send(b'5\r\n{"ID"\r\n')
        await client.send(b"3\r\n:6}\r\n")
        assert await client.chunk() == b'{"result":{"ID":"6","TTL":"9"}}\n'
        await client.send(b"0\r\n\r\n")
        assert await client.chunk() == b""
        assert (await client.request("GET", "/version")).status == 200, "the connection is still good"
        await client.close()


@pytest.mark.asyncio
async def test_gateway_stream_notifies_its_handler_when_the_client_disconnects() -> None:
    for request in (STREAM_HEAD + b"8\r\n" + b'{"ID":5}' + b"\r\n",):
        async with serving() as served:
            client = await served.connect()
            await client.send(request)
            await client.head()
            await client.close()
            await asyncio.wait_for(served.rpcs.streams[0].was_closed.wait(), 10)
            assert served.rpcs.streams[0].stream.closed


@pytest.mark.asyncio
async def test_http_stream_buffers_for_a_slow_reader_and_notifies_its_handler_once_drained() -> None:
    async with serving() as served:
        client = await served.connect()
        await client.send(STREAM_HEAD + b"8\r\n" + b'{"ID":5}' + b"\r\n")
        await client.head()
        await client.chunk()
        handler = served.rpcs.streams[0]
        stream = handler.stream
        message = b"\x10\x05"
        while stream.buffered_bytes <= stream.conn.limits.high_water_bytes:
            stream.send(message)
        assert not handler.was_drained.is_set()
        reading = asyncio.create_task(client.reader.read(-1))
        await asyncio.wait_for(handler.was_drained.wait(), 20)
        stream.finish()
        reading.cancel()
        await client.close()


@pytest.mark.asyncio
async def test_http_gateway_answers_a_lock_request_with_a_plain_json_response() -> None:
    async with serving() as served:
        client = await served.connect()
        answer = await client.request("POST", "/v3/lock/lock", b"{}")
        assert (answer.status, answer.headers["content-type"]) == (200, "application/json")
        await client.close()


@pytest.mark.asyncio
async def test_http_server_serves_other_clients_while_it_writes_a_large_response() -> None:
    kvs = [KeyValue(key=b"key%06d" % number, value=b"v" * 64) for number in range(20_000)]
    async with serving() as served:
        served.rpcs.range_answer = RangeResponse(
            header=ResponseHeader(revision=5), kvs=kvs, count=20_000
        ).SerializeToString()
        client, other = await served.connect(), await served.connect()
        await client.send(b'POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 15\r\n\r\n{"key":"Zm9v"} ')
        pauses = []

        async def ping() -> None:
            while True:
                before = time.perf_counter()
                assert (await other.request("GET", "/version")).status == 200
                pauses.append(time.perf_counter() - before)

        pinging = asyncio.create_task(ping())
        answer = await client.answer()
        pinging.cancel()
        assert answer.json["count"] == "20000"
        assert len(answer.json["kvs"]) == 20_000  # type: ignore[arg-type]
        assert len(pauses) > 5, "others were served meanwhile"
        await client.close()
        await other.close()


# -- pages ------------------------------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_turning_the_gateway_off_leaves_grpc_and_the_status_pages() -> None:
    async with serving(enable_grpc_gateway=False) as served:
        client = await served.connect()
        for prefix in PREFIXES:
            answer = await client.request("POST", f"{prefix}kv/put", PUT_BODY)
            assert (answer.status, answer.body) == (404, b"404 page not found\n")
        for page in ("/health", "/livez", "/readyz", "/version", "/metrics", "/v2/members"):
            assert (await client.request("GET", page)).status == 200
        await client.close()

        connection = await GrpcConnection.connect("127.0.0.1", served.port)
        await connection.unary(b"/etcdserverpb.KV/Put", PutRequest(key=b"k").SerializeToString())
        await connection.close()
        assert served.rpcs.stored == {b"k": b""}


@pytest.mark.asyncio
async def test_http_server_enforces_the_host_whitelist_and_cors_origins() -> None:
    async with serving(cors=("http://good:80",), host_whitelist=("good.example", "127.0.0.1")) as served:
        client = await served.connect()
        answer = await client.request("GET", "/version", headers={"Host": "evil.example:80"})
        assert answer.status == 421
        assert b'--host-whitelist "evil.example"' in answer.body
        answer = await client.request("GET", "/version", headers={"Host": "good.example:1", "Origin": "http://good:80"})
        assert answer.headers["access-control-allow-origin"] == "http://good:80"
        answer = await client.request("GET", "/version", headers={"Host": "127.0.0.1", "Origin": "http://bad"})
        assert answer.status == 200
        assert "access-control-allow-origin" not in answer.headers
        await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("origin", "status"),
    [
        ("http://good:80", 200),
        # Clients other than browsers, such as curl, send no `Origin` header.
        (None, 200),
        # The server's own host name is not trusted, because any site can point its name at this server (DNS rebinding).
        ("http://node.example:2379", 403),
        ("http://node.example", 403),
        ("http://evil.example", 403),
        # Browsers send this origin for a local file or a sandboxed page.
        ("null", 403),
    ],
)
async def test_gateway_rejects_cross_origin_calls_unless_cors_allows_them(origin: str | None, status: int) -> None:
    headers = {"Host": "node.example:2379", "Content-Type": "text/plain"} | ({"Origin": origin} if origin else {})
    async with serving(cors=("http://good:80",)) as served:
        client = await served.connect()
        answer = await client.request("POST", "/v3/kv/put", PUT_BODY, headers)
        assert answer.status == status
        assert served.rpcs.stored == ({b"foo": b"bar"} if status == 200 else {})
        if status == 403:
            assert f"requests from {origin} are not allowed" in str(answer.json["message"])
            assert (await client.request("POST", "/v3/lease/keepalive", b"{}", headers)).status == 403, "streams too"
        assert (await client.request("GET", "/health", headers=headers)).status == 200
        await client.close()
    async with serving(cors=("*",)) as served:
        client = await served.connect()
        assert (await client.request("POST", "/v3/kv/put", PUT_BODY, headers)).status == 200
        await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("headers", "whitelist", "status"),
    [
        ({"Host": "store:1"}, "*", 200),
        ({"Host": "localhost:1", "Origin": "https://news.example"}, "*", 403),
        ({"Host": "localhost:1", "Origin": "http://localhost:2"}, "*", 403),
        ({"Host": "localhost:1", "Origin": "http://localhost:1"}, "*", 200),
        ({"Host": "app.localhost:1", "Origin": "http://app.localhost:1"}, "*", 200),
        ({"Host": "[::1]:1", "Origin": "http://[::1]:1"}, "*", 200),
        ({"Host": "localhost.example:1", "Origin": "http://localhost.example:1"}, "*", 403),
        ({"Host": "store:1", "Origin": "http://store:1"}, "*", 403),
        ({"Host": "store:1", "Origin": "http://store:1"}, "store", 200),
        # The next case is a page behind a TLS proxy. The case after it is a form that a foreign page submits without
        # TLS.
        ({"Host": "store:1", "Origin": "https://store:1", "Sec-Fetch-Site": "same-origin"}, "*", 200),
        ({"Host": "store:1", "Origin": "https://store:1"}, "*", 403),
        # Many proxies replace the Host header, or drop its port.
        ({"Host": "127.0.0.1:1", "Origin": "https://store", "Sec-Fetch-Site": "same-origin"}, "*", 200),
        ({"Host": "store", "Origin": "https://store:8443", "Sec-Fetch-Site": "same-origin"}, "*", 200),
        ({"Host": "127.0.0.1:1", "Origin": "http://localhost:2", "Sec-Fetch-Site": "same-origin"}, "*", 200),
        ({"Host": "localhost:1", "Origin": "http://localhost:2", "Sec-Fetch-Site": "same-site"}, "*", 403),
        ({"Host": "127.0.0.1:1", "Origin": "https://store", "Sec-Fetch-Site": "cross-site"}, "*", 403),
        ({"Host": "store:1", "Origin": "http://store:1", "Sec-Fetch-Site": "same-origin"}, "*", 403),
    ],
)
async def test_default_gateway_serves_only_programs_and_pages_of_its_own_address(
    headers: dict[str, str], whitelist: str, status: int
) -> None:
    async with serving(host_whitelist=(whitelist,)) as served:
        client = await served.connect()
        answer = await client.request("POST", "/v3/kv/put", PUT_BODY, headers)
        assert (answer.status, bool(served.rpcs.stored)) == (status, status == 200)
        assert "access-control-allow-origin" not in answer.headers
        await client.close()


@pytest.mark.asyncio
async def test_health_reports_alarms_unless_excluded() -> None:
    async with serving() as served:
        client = await served.connect()
        assert (await client.request("GET", "/health")).body == b'{"health":"true","reason":""}'
        served.node.reason = "ALARM NOSPACE"
        answer = await client.request("GET", "/health")
        assert (answer.status, answer.body) == (503, b'{"health":"false","reason":"ALARM NOSPACE"}\n')
        assert (await client.request("GET", "/health?exclude=NOSPACE")).status == 200
        assert (await client.request("GET", "/health?serializable=true&exclude=A,B")).status == 503
        assert served.node.asked[-1] == (True, frozenset({"A", "B"}))
        await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize("path", ["/health", "/readyz", "/readyz/linearizable_read"])
async def test_health_and_readyz_perform_a_linearizable_read(path: str) -> None:
    async with serving() as rig:
        client = await rig.connect()
        rig.node.read_result = errors.RequestTimeoutError()
        answer = await client.request("GET", path)
        assert answer.status == 503
        assert b"RANGE ERROR:etcdserver: request timed out" in answer.body
        for local in ("/livez", "/health?serializable=true", "/readyz?exclude=linearizable_read"):
            assert (await client.request("GET", local)).status == 200
        rig.node.read_result = errors.TooManyRequestsError()
        assert (await client.request("GET", path)).status == 200
        await client.close()


@pytest.mark.asyncio
async def test_livez_and_readyz_report_their_checks_and_export_metrics() -> None:
    async with serving() as served:
        client = await served.connect()

        async def page(path: str) -> tuple[int, bytes]:
            answer = await client.request("GET", path)
            return answer.status, answer.body

        assert await page("/livez") == (200, b"ok\n")
        good = [b"[+]data_corruption ok\n", b"[+]serializable_read ok\n", b"[+]linearizable_read ok\n"]
        assert await page("/readyz?verbose") == (200, b"".join([*good, b"[+]non_learner ok\n", b"ok\n"]))
        assert await page("/readyz?verbose&exclude=data_corruption&exclude=non_learner,nope") == (
            200,
            b"".join([*good[1:], b"ok\n"]),
        )
        served.node.reason = "ALARM CORRUPT"
        status, body = await page("/readyz")
        assert status == 503
        assert b"[-]data_corruption failed: alarm activated: CORRUPT\n" in body
        assert (await page("/livez"))[0] == 200
        assert (await page("/readyz?exclude=data_corruption"))[0] == 200
        assert (await page("/readyz/data_corruption?exclude=data_corruption"))[0] == 503, "one check excludes none"
        assert await page("/readyz/serializable_read?verbose") == (200, b"[+]serializable_read ok\nok\n")
        assert (await page("/readyz/nope"))[0] == 404
        assert (await client.request("POST", "/livez")).status == 405
        text = (await page("/metrics"))[1].decode()
        assert 'etcd_server_healthcheck{name="data_corruption",type="readyz"} 0' in text
        assert 'etcd_server_healthchecks_total{name="data_corruption",status="error",type="readyz"} 2' in text
        await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("state", "reason"), [("is_learner", b"not supported for learner\n"), ("is_successor", b"this member is to take")]
)
async def test_learner_passes_livez_but_fails_readyz(state: str, reason: bytes) -> None:
    async with serving() as served:
        setattr(served.node, state, True)
        client = await served.connect()
        assert (await client.request("GET", "/livez")).status == 200
        answer = await client.request("GET", "/readyz")
        assert answer.status == 503
        assert b"[-]non_learner failed: " + reason in answer.body
        assert (await client.request("GET", "/health")).status == 200
        await client.close()


@pytest.mark.asyncio
async def test_version_and_v2_members_endpoints_return_versions_and_member_list() -> None:
    async with serving() as served:
        client = await served.connect()
        body = (await client.request("GET", "/version")).json
        assert (body["etcdserver"], body["etcdcluster"]) == ("3.7.4", "3.7.0")
        answer = await client.request("GET", "/v2/members")
        assert answer.json == {
            "members": [{"id": "ab", "name": "n1", "peerURLs": ["http://p:1"], "clientURLs": ["http://c:1"]}]
        }
        assert answer.headers["x-etcd-cluster-id"] == "cdf818194e3a8c32"
        assert (await client.request("POST", "/v2/members", b"{}")).status == 405
        await client.close()


@pytest.mark.asyncio
async def test_the_metrics_port_serves_metrics_and_health_only() -> None:
    async with serving(listen_metrics_urls=("http://127.0.0.1:0",)) as served:
        port = int(served.metrics_urls[0].rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for path, status in (("/metrics", b"200"), ("/health", b"200"), ("/version", b"404"), ("/v3/kv/range", b"404")):
            writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.split()[1] == status, path
            size = int(head.lower().partition(b"content-length: ")[2].split()[0])
            await reader.readexactly(size)
        writer.close()
        await writer.wait_closed()


# -- shutdown ---------------------------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_web_server_stop_ends_streams_with_a_server_stopped_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(EchoStream, "on_half_close", lambda self: self.half_closed.set())
    async with serving() as served:
        client = await served.connect()
        await client.send(b'POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nContent-Length: 8\r\n\r\n{"ID":7}')
        assert (await client.head())[0] == 200
        assert json.loads(await client.chunk())["result"]["ID"] == "7"
        await served.rpcs.streams[0].half_closed.wait()
        await asyncio.wait_for(served.web.stop(60), 10)
        assert json.loads(await client.chunk())["error"]["message"] == "etcdserver: server stopped"
        assert await client.ended() == b"0\r\n\r\n"
        assert served.rpcs.streams[0].was_closed.is_set()
        await client.close()


@pytest.mark.asyncio
async def test_web_server_stop_finishes_running_requests_and_closes_idle_connections() -> None:
    async with serving() as served:
        idle, busy = await served.connect(), await served.connect()
        assert (await idle.request("GET", "/version")).status == 200
        await busy.send(b"POST /v3/kv/compaction HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}")
        await eventually(lambda: served.rpcs.waiting)
        stopping = asyncio.create_task(served.web.stop(2 * SECONDS_MAX))
        assert await idle.ended() == b""
        conn, stream_id = served.rpcs.waiting[0]
        conn.respond(stream_id, b"")
        assert (await busy.answer()).status == 200
        await asyncio.wait_for(stopping, SECONDS_MAX)
        with pytest.raises(ConnectionError):
            await served.connect()
        await idle.close()
        await busy.close()
