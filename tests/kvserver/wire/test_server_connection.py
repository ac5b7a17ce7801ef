"""The server role, frame by frame, with a scripted client."""

from __future__ import annotations

from gzip import compress
from itertools import pairwise
from struct import pack, unpack

import pytest

from kvserver.errors import Code, KeyNotFoundError
from kvserver.wire.errors import UsageError
from kvserver.wire.frames import ErrorCode
from kvserver.wire.handlers import RequestHead, Responder, UnaryMethod
from kvserver.wire.limits import WireLimits
from kvserver.wire.routes import Route
from tests.kvserver.wire.raw import (
    CONTINUATION,
    DATA,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    PRIORITY,
    RST,
    SETTINGS,
    WINDOW,
    Server,
    answer,
    frame,
    message,
    of,
    parse,
    settings,
)

# -- connection preface ------------------------------------------------------------------------------------------------


def test_server_preface_announces_its_limits_and_client_settings_are_acknowledged() -> None:
    server = Server(greet=False)
    first = server.out()
    assert [item.kind for item in first] == [SETTINGS, WINDOW]
    values = dict(unpack(">HI", first[0].payload[at : at + 6]) for at in range(0, len(first[0].payload), 6))
    assert values == {4: 1024 * 1024, 6: 65536, 0xF6B7: 1}
    assert [(item.kind, item.flags) for item in server.feed(PREFACE + settings())] == [(SETTINGS, 1)]
    assert server.machine.greeted


@pytest.mark.parametrize("garbage", [b"GET / HTTP/1.1\r\n", b"\x16\x03\x01\x02", b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n"])
def test_server_closes_a_connection_that_lacks_the_http2_preface(garbage: bytes) -> None:
    server = Server(greet=False)
    server.feed(garbage)
    assert server.machine.closing
    assert server.machine.fault is not None


def test_server_sends_goaway_when_the_first_frame_is_not_settings() -> None:
    server = Server(greet=False)
    out = server.feed(PREFACE + frame(PING, 0, 0, bytes(8)))
    assert of(out, GOAWAY)[0].code == ErrorCode.PROTOCOL_ERROR


# -- unary -------------------------------------------------------------------------------------------------------------


def test_server_sends_a_unary_response_as_headers_data_and_trailers() -> None:
    server = Server()
    out = server.feed(server.request(1, body=b"hello"))
    assert [(item.kind, item.flags, item.stream_id) for item in out] == [(HEADERS, 4, 1), (DATA, 0, 1), (HEADERS, 5, 1)]
    assert out[0].headers == {":status": "200", "content-type": "application/grpc"}
    assert out[1].payload == message(b"hello")
    assert out[2].headers == {"grpc-status": "0"}
    assert server.machine.stream_count == 0


def test_grpc_server_sends_complete_responses_for_sizes_around_frame_boundaries() -> None:
    server = Server()
    server.feed(frame(WINDOW, 0, 0, pack(">I", 1 << 20)))
    for number, size in enumerate((0, 1, 1023, 1024, 1025, 16379, 16380, 40000, 0, 1024)):
        data, headers = _large(server, 2 * number + 1, size)
        assert data == message(bytes(size))
        assert headers["grpc-status"] == "0"


def _large(server: Server, stream_id: int, size: int) -> tuple[bytes, dict[str, str]]:
    body = message(bytes(size))
    data = frame(HEADERS, 4, stream_id, server.block())
    for at in range(0, len(body), 16384):
        data += frame(DATA, 1 if at + 16384 >= len(body) else 0, stream_id, body[at : at + 16384])
    return answer(server.feed(data), stream_id)


def test_grpc_server_reuses_the_parsed_headers_for_identical_header_blocks() -> None:
    server = Server()
    for stream_id in (1, 3, 5):
        server.feed(server.request(stream_id, "/test.Echo/Hold", x_meta="1"))
    heads = [head for _, _, head, _ in server.calls]
    assert heads[1] is heads[2]
    assert heads[0].path == b"/test.Echo/Hold"
    assert dict(heads[0].metadata) == {b"x-meta": b"1"}


def test_grpc_server_answers_interleaved_calls_whose_headers_all_arrive_before_their_data() -> None:
    server = Server()
    blocks = [frame(HEADERS, 4, stream_id, server.block()) for stream_id in (7, 9, 11)]
    data = [frame(DATA, 1, stream_id, message(b"%d" % stream_id)) for stream_id in (7, 9, 11)]
    out = server.feed(b"".join(blocks + data))
    assert [item.payload[5:] for item in of(out, DATA)] == [b"7", b"9", b"11"]


def test_grpc_server_output_is_the_same_for_input_split_at_any_byte() -> None:
    def stream(server: Server) -> bytes:
        return b"".join(
            (
                PREFACE + settings((4, 70000)),
                server.request(1, body=b"one"),
                frame(PING, 0, 0, b"12345678"),
                frame(HEADERS, 4, 3, server.block("/test.Echo/Chat")),
                frame(DATA, 0, 3, message(b"echo1") + message(b"echo2")[:4]),
                frame(DATA, 8, 3, b"\x02" + message(b"echo2")[4:] + b"\0\0"),
                frame(HEADERS, 0, 5, server.block()[:3]),
                frame(CONTINUATION, 4, 5, server.block()[3:]),
                frame(DATA, 1, 5, message(b"five")),
                frame(WINDOW, 0, 0, pack(">I", 1000)),
                server.request(7, "/test.Echo/None"),
                frame(DATA, 1, 3),
            )
        )

    whole = Server(greet=False)
    data = stream(whole)
    expected = whole.machine.data_to_send() + _fed(whole, [data])
    for at in range(1, len(data)):
        split = Server(greet=False)
        assert split.machine.data_to_send() + _fed(split, [data[:at], data[at:]]) == expected
    single = Server(greet=False)
    assert single.machine.data_to_send() + _fed(single, [bytes((byte,)) for byte in data]) == expected
    assert single.machine.fault is None


def _fed(server: Server, pieces: list[bytes]) -> bytes:
    out = b""
    for piece in pieces:
        server.machine.receive(piece)
        out += server.machine.data_to_send()
    return out


def test_grpc_server_accepts_http2_padding_priority_and_unknown_frames() -> None:
    server = Server()
    block = server.block()
    out = server.feed(
        frame(PRIORITY, 0, 1, pack(">IB", 0, 16))
        + frame(HEADERS, 4 | 8 | 0x20, 1, b"\x03" + pack(">IB", 0, 16) + block + b"\0\0\0")
        + frame(0xAB, 0xFF, 1, b"who knows")
        + frame(DATA, 1 | 8, 1, b"\x05" + message(b"padded") + bytes(5))
    )
    assert answer(out, 1)[0] == message(b"padded")


def test_server_assembles_a_request_from_many_data_frames_and_an_empty_last_one() -> None:
    server = Server()
    body = message(b"abcdef")
    data = frame(HEADERS, 4, 1, server.block())
    data += b"".join(frame(DATA, 0, 1, body[at : at + 2]) for at in range(0, len(body), 2)) + frame(DATA, 1, 1)
    assert answer(server.feed(data), 1)[0] == body


def test_grpc_server_treats_client_trailers_as_the_end_of_the_request() -> None:
    server = Server()
    data = frame(HEADERS, 4, 1, server.block()) + frame(DATA, 0, 1, message(b"x"))
    out = server.feed(data + frame(HEADERS, 5, 1, bytes(server.encoder.encode([("x-trailer", "1")]))))
    assert answer(out, 1)[0] == message(b"x")


def test_server_handlers_may_respond_later_and_out_of_order() -> None:
    server = Server()
    server.feed(server.request(1, "/test.Echo/Hold") + server.request(3, "/test.Echo/Hold"))
    (conn, first, _, _), (_, second, _, _) = server.calls
    conn.respond(second, b"b")
    conn.fail(first, 9, "no")
    out = server.out()
    assert answer(out, 3)[0] == message(b"b")
    assert answer(out, 1)[1]["grpc-status"] == "9"


def test_grpc_server_discards_a_handlers_response_to_a_closed_stream() -> None:
    server = Server()
    server.feed(server.request(1, "/test.Echo/Hold"))
    server.feed(frame(RST, 0, 1, pack(">I", 8)))
    conn, stream_id, _, _ = server.calls[0]
    conn.respond(stream_id, b"late")
    conn.fail(stream_id, 2, "late")
    conn.respond(77, b"never")
    assert server.out() == []


def test_grpc_server_sends_only_the_first_response_when_a_handler_responds_twice() -> None:
    server = Server()
    server.feed(settings((4, 3)) + server.request(1, "/test.Echo/Hold"))
    conn, stream_id, _, _ = server.calls[0]
    for _ in range(2):
        conn.respond(stream_id, b"answer")
        conn.fail(stream_id, 2, "again")
    server.out()
    out = server.feed(frame(WINDOW, 0, 1, pack(">I", 100)))
    assert answer(out, 1) == (message(b"answer")[3:], {"grpc-status": "0"})
    assert server.routes.get(b"/test.Echo/Hold", {}).ok == 1  # type: ignore[union-attr]


def test_server_sends_an_error_as_trailers_only_with_a_percent_encoded_message() -> None:
    server = Server()
    out = server.feed(server.request(1, "/test.Echo/Fail", "50% größer\n".encode()))
    assert len(of(out, HEADERS)) == 1
    assert out[0].end_stream
    assert out[0].headers == {
        ":status": "200",
        "content-type": "application/grpc",
        "grpc-status": "5",
        "grpc-message": "50%25 gr%C3%B6%C3%9Fer%0A",
    }


def test_exception_in_a_unary_handler_fails_only_its_call() -> None:
    server = Server()
    out = server.feed(server.request(1, "/test.Echo/Broken") + server.request(3))
    assert answer(out, 1)[1]["grpc-status"] == str(int(Code.INTERNAL))
    assert answer(out, 3)[1]["grpc-status"] == "0"
    assert [str(error) for error in server.errors] == ["broken handler"]


def test_kv_error_raised_by_a_handler_becomes_its_grpc_status() -> None:
    server = Server()

    def handler(conn: Responder, stream_id: int, head: RequestHead, body: bytes) -> None:
        raise KeyNotFoundError

    server.routes._by_path[b"/test.Echo/Hold"] = Route(b"/test.Echo/Hold", UnaryMethod(handler))
    headers = answer(server.feed(server.request(1, "/test.Echo/Hold")), 1)[1]
    assert headers["grpc-status"] == "3"
    assert headers["grpc-message"] == "etcdserver: key not found"
    assert server.errors == []


# -- requests that cannot be served ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/test.Echo/Nope", "unknown method Nope for service test.Echo"),
        ("/other.Service/Echo", "unknown service other.Service"),
        ("/test.Echo", 'malformed method name: "/test.Echo"'),
        ("test.Echo/Echo", 'malformed method name: "test.Echo/Echo"'),
        ("//test.Echo/Echo", "unknown service /test.Echo"),
        ("/test.Echo/Echo/", "unknown service test.Echo/Echo"),
    ],
)
def test_unknown_method_path_gets_unimplemented_with_the_grpc_go_message(path: str, text: str) -> None:
    server = Server()
    headers = answer(server.feed(server.request(1, path)), 1)[1]
    assert headers["grpc-status"] == "12"
    assert headers["grpc-message"] == text


def test_grpc_server_that_responds_early_resets_the_stream_with_no_error_and_ignores_the_body() -> None:
    server = Server()
    out = server.feed(frame(HEADERS, 4, 1, server.block("/test.Echo/Nope")))
    assert out[-1].kind == RST
    assert out[-1].code == ErrorCode.NO_ERROR
    assert server.feed(frame(DATA, 0, 1, b"more") + frame(DATA, 1, 1, b"end")) == []


def test_server_announces_a_configured_stream_limit_in_its_settings() -> None:
    first = Server(WireLimits(streams_max=7), greet=False).out()[0]
    assert unpack(">HI", first.payload[:6]) == (3, 7)


def test_server_rejects_an_unknown_grpc_encoding_and_lists_the_accepted_ones() -> None:
    server = Server()
    headers = answer(server.feed(server.request(1, grpc_encoding="snappy")), 1)[1]
    assert headers["grpc-status"] == "12"
    assert headers["grpc-message"] == 'grpc: Decompressor is not installed for grpc-encoding "snappy"'
    assert headers["grpc-accept-encoding"] == "identity,gzip"
    assert answer(server.feed(server.request(3, grpc_encoding="identity")), 3)[1]["grpc-status"] == "0"


def _packed(body: bytes) -> bytes:
    return pack(">BI", 1, len(body)) + body


def test_gzip_requests_are_decompressed_and_may_mix_with_plain_ones() -> None:
    server = Server()
    begin = frame(HEADERS, 4, 1, server.block(grpc_encoding="gzip", grpc_timeout="5S"))
    out = server.feed(begin + frame(DATA, 1, 1, _packed(compress(b"v" * 5000))))
    assert answer(out, 1)[0] == message(b"v" * 5000)
    begin = frame(HEADERS, 4, 3, server.block("/test.Echo/Chat", grpc_encoding="gzip"))
    server.feed(
        begin + frame(DATA, 0, 3, _packed(compress(b"one")) + message(b"two")) + frame(DATA, 0, 3, message(b"3"))
    )
    assert server.chats[0].events == [b"one", b"two", b"3"]


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        (compress(bytes(1001), mtime=0), "8", "grpc: received message after decompression larger than max 1000"),
        (compress(b"x", mtime=0)[:-1], "13", "grpc: failed to decompress the received message: unexpected EOF"),
        (b"plain", "13", "grpc: failed to decompress the received message: "),
    ],
)
def test_grpc_server_fails_a_call_whose_gzip_body_is_invalid(body: bytes, status: str, text: str) -> None:
    server = Server(WireLimits(message_bytes_max=1000))
    begin = frame(HEADERS, 4, 1, server.block(grpc_encoding="gzip"))
    headers = answer(server.feed(begin + frame(DATA, 1, 1, _packed(body))), 1)[1]
    assert headers["grpc-status"] == status
    assert headers["grpc-message"].startswith(text)


@pytest.mark.parametrize("path", ["/test.Echo/Echo", "/test.Echo/Fail", "/test.Echo/Nope", "/test.Echo/Chat"])
def test_server_acknowledges_a_smaller_hpack_table_in_its_next_header_block(path: str) -> None:
    """hpack's decoder, as nghttp2's, refuses a block without the size update that RFC 7541 4.2 asks for."""
    server = Server()
    server.feed(settings((1, 1024)))
    server.decoder.max_allowed_table_size = 1024
    server.feed(server.request(1, path, body=b"echo"))
    assert server.decoder.header_table_size == 0
    assert answer(server.feed(server.request(3)), 3)[1]["grpc-status"] == "0"


def test_grpc_server_fails_a_compressed_message_that_has_no_encoding_header() -> None:
    server = Server()
    out = server.feed(frame(HEADERS, 4, 1, server.block()) + frame(DATA, 1, 1, b"\x01\0\0\0\x01x"))
    assert answer(out, 1)[1]["grpc-status"] == "13"


@pytest.mark.parametrize(
    ("changes", "status", "text"),
    [
        ({":method": "GET"}, "405", 'Received a HEADERS frame with :method "GET" which should be POST'),
        ({"content-type": "text/plain"}, "415", 'invalid gRPC request content-type "text/plain"'),
        ({"content-type": "application/grpcx"}, "415", 'invalid gRPC request content-type "application/grpcx"'),
    ],
)
def test_requests_that_are_not_grpc_get_an_http_error_status(changes: dict[str, str], status: str, text: str) -> None:
    server = Server()
    data = frame(HEADERS, 5, 1, server.block(extra=changes))
    headers = answer(server.feed(data), 1)[1]
    assert (headers[":status"], headers["grpc-message"]) == (status, text)


@pytest.mark.parametrize("extra", [{":path": ""}, {":unknown": "x"}, {"connection": "close"}, {"Upper": "x"}])
def test_grpc_server_resets_a_stream_with_malformed_headers_as_a_protocol_error(extra: dict[str, str]) -> None:
    server = Server()
    out = server.feed(frame(HEADERS, 5, 1, server.block(extra=extra)))
    assert of(out, RST)[0].code == ErrorCode.PROTOCOL_ERROR
    assert server.machine.fault is None


@pytest.mark.parametrize(
    ("data", "text"),
    [
        ([b""], "grpc: a unary call without a request message"),
        ([message(b"a")[:3]], "unexpected EOF"),
        ([message(b"a") + message(b"b")], "grpc: more than one request message for a unary call"),
    ],
)
def test_unary_call_without_exactly_one_request_message_fails(data: list[bytes], text: str) -> None:
    server = Server()
    out = server.feed(frame(HEADERS, 4, 1, server.block()) + frame(DATA, 1, 1, data[0]))
    assert answer(out, 1)[1]["grpc-message"] == text
    assert server.machine._requests.used_bytes == 0


def test_grpc_server_rejects_an_oversized_message_before_it_fully_arrives() -> None:
    server = Server(WireLimits(message_bytes_max=1000))
    out = server.feed(frame(HEADERS, 4, 1, server.block()) + frame(DATA, 0, 1, message(bytes(2000))[:50]))
    headers = answer(out, 1)[1]
    assert headers["grpc-status"] == "8"
    assert headers["grpc-message"] == "grpc: received message larger than max (2000 vs. 1000)"
    assert server.machine.stream_count == 0
    assert server.feed(frame(DATA, 1, 1, bytes(100))) == []


# -- request headers ---------------------------------------------------------------------------------------------------


def test_grpc_handler_receives_the_requests_parsed_timeout_and_metadata() -> None:
    server = Server()
    server.feed(server.request(1, "/test.Echo/Hold", grpc_timeout="250m", token="t", x_raw_bin="AQI"))
    head = server.calls[0][2]
    assert head.timeout_seconds == 0.25
    assert head.metadata[b"token"] == b"t"
    assert head.metadata[b"x-raw-bin"] == b"\x01\x02"
    assert b"te" not in head.metadata
    assert len(head.metadata) == 2
    assert head.metadata.get(b"none") is None


def test_grpc_server_parses_each_requests_own_timeout_when_the_other_headers_are_identical() -> None:
    server = Server()
    for number in range(200):
        server.feed(server.request(2 * number + 1, "/test.Echo/Hold", grpc_timeout=f"{4_999_000 + number}u"))
    assert [round(head.timeout_seconds * 1e6) for _, _, head, _ in server.calls] == list(  # type: ignore[operator]
        range(4_999_000, 4_999_200)
    )


def test_grpc_server_uses_the_first_value_of_a_repeated_metadata_key() -> None:
    server = Server()
    fields = [(":method", "POST"), (":scheme", "http"), (":path", "/test.Echo/Hold"), (":authority", "x")]
    fields += [("content-type", "application/grpc"), ("a", "1"), ("a", "2")]
    server.feed(frame(HEADERS, 4, 1, bytes(server.encoder.encode(fields))) + frame(DATA, 1, 1, message(b"")))
    assert server.calls[0][2].metadata[b"a"] == b"1"


def test_server_fails_a_call_with_a_malformed_grpc_timeout() -> None:
    server = Server()
    for stream_id in (1, 3):
        headers = answer(server.feed(server.request(stream_id, grpc_timeout="soon")), stream_id)[1]
        assert headers["grpc-status"] == "13"
        assert "malformed grpc-timeout" in headers["grpc-message"]


# -- streams -----------------------------------------------------------------------------------------------------------


def _open_chat(server: Server, stream_id: int = 1) -> None:
    server.feed(frame(HEADERS, 4, stream_id, server.block("/test.Echo/Chat")))


def test_server_stream_echoes_messages_and_sends_trailers_after_half_close() -> None:
    server = Server()
    _open_chat(server)
    out = server.feed(frame(DATA, 0, 1, message(b"echo 1") + message(b"silent")))
    assert [item.kind for item in out] == [HEADERS, DATA]
    out = server.feed(frame(DATA, 1, 1, message(b"echo 2")))
    assert [item.kind for item in out] == [DATA, HEADERS]
    assert out[-1].headers == {"grpc-status": "0"}
    assert server.chats[0].events == [b"echo 1", b"silent", b"echo 2", "half_close"]
    assert server.machine.stream_count == 0


def test_server_that_finishes_a_stream_first_sends_trailers_and_rst_stream() -> None:
    server = Server()
    _open_chat(server)
    server.chats[0].stream.finish(7, "go away")
    out = server.out()
    assert [item.kind for item in out] == [HEADERS, RST]
    assert out[0].headers["grpc-status"] == "7"
    assert out[0].headers[":status"] == "200"
    assert server.feed(frame(DATA, 1, 1, message(b"late"))) == []
    assert server.chats[0].events == []
    assert server.chats[0].stream.closed


def test_stream_handler_gets_the_same_messages_however_the_client_frames_them() -> None:
    """A message in a frame of its own is taken the short way, unless it is the middle of another one."""
    bodies = [b"echo one", b"", message(b"echo not a message"), b"echo" + message(b"") + message(b"x"), b"echo last"]
    whole = b"".join(map(message, bodies))
    inner = len(message(bodies[0]) + message(bodies[1])) + 5
    cuts = [
        # Each message has a frame of its own.
        [len(b"".join(map(message, bodies[:number]))) for number in range(1, len(bodies))],
        # All messages are in one frame.
        [],
        # The second frame starts inside a message, but looks like a complete message.
        [inner, inner + len(bodies[2])],
        list(range(1, len(whole))),
    ]
    for places in cuts:
        server = Server()
        _open_chat(server)
        pieces = [whole[start:end] for start, end in pairwise([0, *places, len(whole)])]
        out = server.feed(b"".join(frame(DATA, 0, 1, piece) for piece in pieces))
        assert server.chats[0].events == bodies
        assert answer(out, 1)[0] == b"".join(message(body) for body in bodies if body.startswith(b"echo"))
        (chat,) = [counters for counters in server.routes if counters.path == b"/test.Echo/Chat"]
        assert (chat.messages_received, chat.messages_sent) == (5, 3)


@pytest.mark.parametrize("end", [b"", message(b"last")])
def test_server_resets_a_stream_that_gets_data_after_end_stream(end: bytes) -> None:
    server = Server()
    _open_chat(server)
    # Ignore the client's half-close, so that the handler keeps the stream open and can still send.
    server.chats[0].on_half_close = lambda: None  # type: ignore[method-assign]
    assert server.feed(frame(DATA, 1, 1, end)) == []
    server.chats[0].stream.send(b"answer")
    assert answer(server.out(), 1)[0] == message(b"answer")
    out = server.feed(frame(DATA, 0, 1, message(b"more")))
    assert [(item.kind, item.code) for item in out] == [(RST, ErrorCode.STREAM_CLOSED)]
    assert server.chats[0].events == [*([b"last"] if end else []), "closed"]


def test_stream_handler_gets_no_more_messages_after_it_finishes_the_stream() -> None:
    server = Server()
    _open_chat(server)
    chat = server.chats[0]

    def take_one(body: bytes) -> None:
        chat.events.append(body)
        chat.stream.finish()

    chat.on_message = take_one  # type: ignore[method-assign]
    out = server.feed(frame(DATA, 0, 1, message(b"first")) + frame(DATA, 0, 1, message(b"second")))
    assert [item.kind for item in out] == [HEADERS, RST]
    assert chat.events == [b"first"]


def test_grpc_server_stream_sends_large_messages_whole_and_in_order() -> None:
    server = Server()
    server.feed(settings((4, 1 << 20)) + frame(WINDOW, 0, 0, pack(">I", 1 << 20)))
    _open_chat(server)
    sent = [bytes(size) for size in (16_379, 16_380, 16_384, 100_000, 3)]
    for body in sent:
        server.chats[0].stream.send(body)
    assert answer(server.out(), 1)[0] == b"".join(map(message, sent))
    assert server.chats[0].stream.buffered_bytes == 0


@pytest.mark.parametrize("end", [b"", b"short", bytes(300), bytes(20_000)])
@pytest.mark.parametrize("opened", [False, True])
def test_bulk_send_on_a_grpc_stream_delivers_the_same_messages_as_individual_sends(end: bytes, opened: bool) -> None:
    server = Server()
    _open_chat(server)
    stream = server.chats[0].stream
    sent = [b"first"] if opened else []
    for body in sent:
        stream.send(body)
    middles = [b"", *(b"%02d" % number for number in range(99)), b"100", b"x", b"101"]
    for _ in range(4):
        stream.send_alike(b"start", middles, end)
        sent += [b"start" + middle + end for middle in middles]
    out = server.out()
    while stream.buffered_bytes:
        out += server.feed(b"".join(frame(WINDOW, 0, stream_id, pack(">I", 50_000)) for stream_id in (0, 1)))
    assert answer(out, 1)[0] == b"".join(map(message, sent))
    (chat,) = [counters for counters in server.routes if counters.path == b"/test.Echo/Chat"]
    assert chat.messages_sent == len(sent)
    stream.reset()
    server.out()
    stream.send_alike(b"start", middles, end)
    assert server.out() == []


def test_stream_handler_is_closed_on_rst_stream_or_a_lost_connection() -> None:
    server = Server()
    _open_chat(server, 1)
    _open_chat(server, 3)
    server.feed(frame(RST, 0, 1, pack(">I", 8)))
    assert server.chats[0].events == ["closed"]
    server.machine.connection_failed("gone")
    assert server.chats[1].events == ["closed"]
    server.chats[1].stream.send(b"nothing")
    server.chats[1].stream.finish()
    assert server.out() == []


def test_exception_in_a_grpc_stream_handler_fails_only_its_own_stream() -> None:
    server = Server()
    _open_chat(server)
    out = server.feed(frame(DATA, 0, 1, message(b"raise") + message(b"echo")))
    assert answer(out, 1)[1]["grpc-status"] == "13"
    assert server.chats[0].events == [b"raise"]
    assert answer(server.feed(server.request(3)), 3)[1]["grpc-status"] == "0"


def test_sending_a_unary_response_on_a_streaming_grpc_call_raises_usage_error() -> None:
    server = Server()
    _open_chat(server)
    with pytest.raises(UsageError):
        server.machine.respond(1, b"x")


def test_grpc_server_fails_a_stream_on_an_undecodable_message_and_closes_its_handler() -> None:
    server = Server()
    _open_chat(server)
    out = server.feed(frame(DATA, 0, 1, message(b"fine") + b"\x01\0\0\0\0"))
    assert answer(out, 1)[1]["grpc-status"] == "13"
    assert server.chats[0].events == [b"fine", "closed"]


# -- flow control ------------------------------------------------------------------------------------------------------


def test_response_data_waits_for_the_stream_flow_control_window() -> None:
    server = Server()
    server.feed(settings((4, 10)))
    out = server.feed(server.request(1, body=b"x" * 30))
    assert [(item.kind, len(item.payload)) for item in out[:2]] == [(HEADERS, len(out[0].payload)), (DATA, 10)]
    assert len(out) == 2
    out = server.feed(frame(WINDOW, 0, 1, pack(">I", 20)))
    assert [(item.kind, len(item.payload)) for item in out] == [(DATA, 20)]
    out = server.feed(frame(WINDOW, 0, 1, pack(">I", 5)))
    assert [item.kind for item in out] == [DATA, HEADERS]
    assert out[-1].headers == {"grpc-status": "0"}


def test_concurrent_grpc_responses_share_the_connection_flow_control_window_and_wait_for_it() -> None:
    server = Server()
    server.feed(settings((4, 1 << 20)))
    bodies = {stream_id: bytes([stream_id]) * 60000 for stream_id in (1, 3)}
    out = []
    for stream_id, body in bodies.items():
        out += server.feed(server.request(stream_id, "/test.Echo/Hold"))
        server.machine.respond(stream_id, body)
    out += server.out()
    assert sum(len(item.payload) for item in of(out, DATA)) == 65535
    assert {item.stream_id for item in of(out, DATA)} == {1, 3}
    out += server.feed(frame(WINDOW, 0, 0, pack(">I", 1 << 20)))
    for stream_id, body in bodies.items():
        assert answer(out, stream_id)[0] == message(body)
    assert max(len(item.payload) for item in of(out, DATA)) == 16384


def test_small_grpc_response_is_sent_while_another_stream_is_blocked_by_flow_control() -> None:
    server = Server()
    server.feed(settings((4, 100)))
    server.feed(server.request(1, body=bytes(1000)))
    assert answer(server.feed(server.request(3, body=b"quick")), 3)[1]["grpc-status"] == "0"


def test_http2_initial_window_change_applies_to_open_streams_even_if_it_makes_them_negative() -> None:
    server = Server()
    server.feed(settings((4, 100)))
    out = server.feed(server.request(1, body=bytes(395)))
    assert len(of(out, DATA)[0].payload) == 100
    assert of(server.feed(settings((4, 50))), DATA) == []  # the stream's window is -50 now
    assert of(server.feed(frame(WINDOW, 0, 1, pack(">I", 50))), DATA) == []
    assert len(of(server.feed(frame(WINDOW, 0, 1, pack(">I", 7))), DATA)[0].payload) == 7
    out = server.feed(settings((4, 5000)))
    assert len(of(out, DATA)[0].payload) == 293
    assert out[-2].kind == HEADERS or out[-1].kind == HEADERS


def test_grpc_server_honours_a_window_update_received_before_it_starts_the_response() -> None:
    server = Server()
    server.feed(settings((4, 10)) + server.request(1, "/test.Echo/Hold"))
    server.feed(frame(WINDOW, 0, 1, pack(">I", 90)))
    server.machine.respond(1, bytes(95))
    assert answer(server.out(), 1)[1]["grpc-status"] == "0"


def test_grpc_server_honours_a_window_update_received_before_the_request_ends() -> None:
    server = Server()
    server.feed(settings((4, 10)) + frame(HEADERS, 4, 1, server.block()))
    server.feed(frame(WINDOW, 0, 1, pack(">I", 90)))
    assert answer(server.feed(frame(DATA, 1, 1, message(bytes(95)))), 1)[0] == message(bytes(95))


def test_server_uses_the_larger_max_frame_size_that_the_client_announces() -> None:
    server = Server()
    server.feed(settings((4, 1 << 20), (5, 50000)))
    out = server.feed(server.request(1, "/test.Echo/Hold"))
    server.machine.respond(1, bytes(49000))
    out = server.out()
    assert [len(item.payload) for item in of(out, DATA)] == [49005]


def test_server_batches_window_updates_while_receiving_a_large_request() -> None:
    server = Server(WireLimits(connection_window_bytes=100_000, stream_window_bytes=50_000, message_bytes_max=1 << 20))
    body = message(bytes(300_000))
    server.feed(frame(HEADERS, 4, 1, server.block()))
    connection, stream, out = 100_000, 50_000, []
    at = 0
    while at < len(body):
        size = min(16384, connection, stream, len(body) - at)
        assert size > 0
        frames = server.feed(frame(DATA, 1 if at + size == len(body) else 0, 1, body[at : at + size]))
        connection -= size
        stream -= size
        at += size
        for item in of(frames, WINDOW):
            increment = unpack(">I", item.payload)[0]
            if item.stream_id:
                stream += increment
            else:
                connection += increment
        assert connection <= 100_000
        assert stream <= 50_000 + len(body) - at
        out += frames
    assert len(of(out, WINDOW, 1)) == 1
    assert 3 <= len(of(out, WINDOW, 0)) <= 8


def test_server_replenishes_the_windows_of_a_stream_of_small_messages() -> None:
    server = Server(WireLimits(connection_window_bytes=100_000, stream_window_bytes=1_000))
    _open_chat(server)
    windows = {0: 100_000, 1: 1_000}
    for number in range(20_000):
        out = server.feed(frame(DATA, 0, 1, message(b"%05d" % number)))
        for stream_id in windows:
            windows[stream_id] -= 10
            windows[stream_id] += sum(unpack(">I", item.payload)[0] for item in of(out, WINDOW, stream_id))
            assert 0 < windows[stream_id] <= 100_000
    assert windows[1] <= 1_000
    assert server.chats[0].events[-1] == b"19999"


def test_small_stream_message_does_not_overtake_a_large_one_blocked_by_flow_control() -> None:
    server = Server()
    server.feed(settings((4, 100)))
    _open_chat(server)
    stream = server.chats[0].stream
    sent = [b"first", bytes(200), b"small"]
    for body in sent:
        stream.send(body)
    out = server.out()
    assert sum(len(item.payload) for item in of(out, DATA)) == 100
    out += server.feed(frame(WINDOW, 0, 1, pack(">I", 1000)))
    assert answer(out, 1)[0] == b"".join(map(message, sent))


def test_server_stream_reports_buffered_bytes_and_notifies_when_drained() -> None:
    server = Server(WireLimits(high_water_bytes=1000, low_water_bytes=100))
    server.feed(settings((4, 10)))
    _open_chat(server)
    stream = server.chats[0].stream
    for _ in range(4):
        stream.send(bytes(495))
    server.out()
    assert stream.buffered_bytes == 1990
    server.feed(frame(WINDOW, 0, 1, pack(">I", 1500)))
    assert stream.buffered_bytes == 490
    assert server.chats[0].events == []
    server.feed(frame(WINDOW, 0, 1, pack(">I", 1500)))
    assert stream.buffered_bytes == 0
    assert server.chats[0].events == ["drained"]
    assert server.machine._queued_bytes == 0


def test_server_buffers_response_data_while_the_transport_is_paused() -> None:
    server = Server(WireLimits(high_water_bytes=100, low_water_bytes=10))
    _open_chat(server)
    server.feed(server.request(3, "/test.Echo/Hold"))
    server.machine.pause()
    stream = server.chats[0].stream
    stream.send(bytes(200))
    server.machine.respond(3, b"held")
    out = server.out()
    assert of(out, DATA) == []
    assert stream.buffered_bytes == 205
    server.machine.resume()
    out = server.out()
    assert answer(out, 1)[0] == message(bytes(200))
    assert answer(out, 3)[0] == message(b"held")
    assert server.chats[0].events == ["drained"]


def test_server_sends_trailers_only_after_the_streams_queued_data() -> None:
    server = Server()
    server.feed(settings((4, 10)))
    _open_chat(server)
    server.chats[0].stream.send(bytes(20))
    server.chats[0].stream.finish(3, "end")
    assert of(server.out(), RST) == []
    out = server.feed(frame(WINDOW, 0, 1, pack(">I", 100)))
    assert [item.kind for item in out] == [DATA, HEADERS, RST]
    assert out[1].headers["grpc-status"] == "3"


def test_grpc_server_discards_queued_response_data_when_the_client_resets_the_stream() -> None:
    server = Server()
    server.feed(settings((4, 0)))
    _open_chat(server)
    server.chats[0].stream.send(bytes(1000))
    server.feed(server.request(3, body=bytes(1000)))
    assert server.machine._queued_bytes == 2010
    server.feed(frame(RST, 0, 1, pack(">I", 8)) + frame(RST, 0, 3, pack(">I", 8)))
    assert server.machine._queued_bytes == 0
    assert server.machine._ready == {}


# -- connection --------------------------------------------------------------------------------------------------------


def test_server_acknowledges_a_ping_with_the_same_payload() -> None:
    server = Server()
    out = server.feed(frame(PING, 0, 0, b"12345678"))
    assert [(item.kind, item.flags, item.payload) for item in out] == [(PING, 1, b"12345678")]


def test_graceful_grpc_shutdown_sends_goaway_twice_and_completes_in_flight_calls() -> None:
    server = Server()
    server.feed(server.request(1, "/test.Echo/Hold"))
    server.machine.drain()
    out = server.out()
    assert [item.kind for item in out] == [GOAWAY, PING]
    assert unpack(">I", out[0].payload[:4])[0] == 0x7FFFFFFF
    # The client sent this request before it received the first GOAWAY, so the server still serves it.
    server.feed(server.request(3, "/test.Echo/Hold"))
    assert len(server.calls) == 2
    out = server.feed(frame(PING, 1, 0, out[1].payload))
    assert unpack(">I", of(out, GOAWAY)[0].payload[:4])[0] == 3
    # The server ignores a request that arrives after the final GOAWAY.
    server.feed(server.request(5, "/test.Echo/Hold"))
    assert len(server.calls) == 2
    assert not server.machine.drained
    server.machine.respond(1, b"")
    server.machine.respond(3, b"")
    assert answer(server.out(), 3)[1]["grpc-status"] == "0"
    assert server.machine.drained


def test_graceful_grpc_shutdown_ends_watch_streams_immediately_and_lets_other_calls_finish() -> None:
    server = Server()
    for stream_id, path in ((1, "/test.Echo/Watch"), (3, "/test.Echo/Chat")):
        server.feed(frame(HEADERS, 4, stream_id, server.block(path)))
    server.machine.drain()
    out = server.out()
    assert [(item.kind, item.stream_id) for item in out] == [(GOAWAY, 0), (PING, 0), (HEADERS, 1), (RST, 1)]
    assert (out[2].headers["grpc-status"], out[2].headers["grpc-message"]) == ("14", "etcdserver: server stopped")
    assert [chat.events for chat in server.chats] == [["closed"], []]
    crossed = server.feed(frame(HEADERS, 4, 5, server.block("/test.Echo/Watch")))
    assert of(crossed, HEADERS, 5)[0].headers["grpc-status"] == "14"
    server.feed(frame(PING, 1, 0, out[1].payload))
    assert not server.machine.drained
    server.chats[1].stream.finish()
    server.out()
    assert server.machine.drained


def test_forced_grpc_server_stop_fails_all_open_calls_as_unavailable() -> None:
    server = Server()
    server.feed(server.request(1, "/test.Echo/Hold") + frame(HEADERS, 4, 3, server.block("/test.Echo/Chat")))
    server.feed(frame(HEADERS, 4, 5, server.block("/test.Echo/Hold")))
    server.machine.stop_calls()
    out = server.out()
    assert [answer(out, stream_id)[1]["grpc-status"] for stream_id in (1, 3, 5)] == ["14"] * 3
    assert server.chats[0].events == ["closed"]
    assert server.machine.stream_count == 0


def test_graceful_grpc_shutdown_finishes_although_the_client_ignores_pings() -> None:
    server = Server()
    server.machine.drain()
    server.out()
    server.clock.now += 2
    assert server.machine.on_tick(server.clock.now) is None
    assert [item.kind for item in server.out()] == [GOAWAY]
    assert server.machine.drained


def test_server_drops_a_silent_connection_after_the_handshake_deadline() -> None:
    server = Server(greet=False)
    server.feed(PREFACE)
    assert server.machine.on_tick(server.clock.now + 9) is None
    assert server.machine.on_tick(server.clock.now + 11) is not None


def test_grpc_server_pings_an_idle_client_and_drops_it_if_it_does_not_answer() -> None:
    server = Server()
    tick = server.machine.on_tick
    assert tick(server.clock.now) is None
    assert tick(server.clock.now + 7201) is None
    out = server.out()
    assert [item.kind for item in out] == [PING]
    server.feed(frame(PING, 1, 0, out[0].payload))
    assert tick(server.clock.now + 7230) is None
    assert tick(server.clock.now + 7230 + 7201) is None
    assert [item.kind for item in server.out()] == [PING]
    assert tick(server.clock.now + 7230 + 7201 + 21) == "keep-alive ping not answered"


def test_grpc_server_counts_successful_and_failed_calls_per_method_and_status() -> None:
    server = Server()
    server.feed(server.request(1) + server.request(3, "/test.Echo/Fail") + server.request(5, "/test.Echo/Nope"))
    server.feed(server.request(7, "/test.Echo/Hold") + frame(RST, 0, 7, pack(">I", 8)))
    _open_chat(server, 9)
    server.feed(frame(DATA, 1, 9, message(b"echo")))
    counts = {route.path: (route.ok, route.failed) for route in server.routes}
    assert counts[b"/test.Echo/Echo"] == (1, {})
    assert counts[b"/test.Echo/Fail"] == (0, {5: 1})
    assert counts[b"/test.Echo/Hold"] == (0, {1: 1})
    assert counts[b"/test.Echo/Chat"] == (1, {})
    assert counts[b"unknown/unknown"] == (0, {12: 1})


def test_grpc_server_schedules_only_one_socket_flush_for_many_responses() -> None:
    server = Server()
    wakes: list[int] = []
    server.machine._schedule = lambda: wakes.append(1)  # type: ignore[method-assign]
    server.machine._dirty = True
    server.machine.receive(b"".join(server.request(stream_id, "/test.Echo/Hold") for stream_id in range(1, 200, 2)))
    server.machine._dirty = False
    for _, stream_id, _, _ in server.calls:
        server.machine.respond(stream_id, b"x")
    assert wakes == [1]
    assert len(of(parse(server.machine.data_to_send()), DATA)) == 100


# -- large messages ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("part_bytes", [100, 10_000, 1_000_000])
def test_server_writes_a_large_message_in_bounded_pieces_despite_huge_client_windows(part_bytes: int) -> None:
    server = Server(greet=False)
    server.feed(PREFACE + settings((4, (1 << 31) - 1), (5, (1 << 24) - 1)) + frame(WINDOW, 0, 0, pack(">I", 1 << 30)))
    server.feed(server.request(1, "/test.Echo/Hold") + frame(HEADERS, 4, 3, server.block("/test.Echo/Watch")))
    parts = [bytes([number % 251]) * part_bytes for number in range(5_000_000 // part_bytes)]
    server.machine.respond_in_parts(1, parts)
    server.chats[0].stream.send_in_parts(*parts)
    got = b""
    while some := b"".join(server.machine.output()):
        assert len(some) < 1.1 * server.machine.limits.pump_bytes
        got += some
    frames = parse(got, server.decoder)
    assert max(len(item.payload) for item in frames) <= 65_536
    for stream_id in (1, 3):
        assert b"".join(item.payload for item in of(frames, DATA, stream_id)) == message(b"".join(parts))


def test_server_acknowledges_the_progress_of_an_upload_at_each_tick() -> None:
    server = Server()
    server.feed(frame(HEADERS, 4, 1, server.block()))
    request = message(bytes(100_000))

    def acknowledged_after(part: bytes) -> list[tuple[int, int]]:
        server.feed(frame(DATA, 0, 1, part))
        server.machine.on_tick(server.clock.now)
        return [(item.stream_id, int.from_bytes(item.payload)) for item in of(server.out(), WINDOW)]

    assert acknowledged_after(request[:1000]) == []
    assert acknowledged_after(request[1000:17_000]) == [(0, 17_000)]
    assert acknowledged_after(request[17_000:33_384]) == [(0, 16_384)]
