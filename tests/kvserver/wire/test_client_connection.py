"""The client role, frame by frame, with a scripted server."""

from __future__ import annotations

from struct import pack, unpack

import pytest

from kvserver.errors import Code
from kvserver.wire.errors import GrpcError, UsageError
from kvserver.wire.frames import SETTINGS_KVSERVER, ErrorCode
from kvserver.wire.limits import WireLimits
from tests.kvserver.wire.raw import (
    CONTINUATION,
    DATA,
    GOAWAY,
    HEADERS,
    PING,
    PUSH,
    RST,
    SETTINGS,
    WINDOW,
    Frame,
    Server,
    frame,
    message,
    of,
    settings,
)
from tests.kvserver.wire.scripted_client import Client, Outcome, Recorder


def test_client_sends_a_unary_call_as_one_headers_and_one_data_frame() -> None:
    client = Client()
    assert [item.kind for item in client.greeting] == [SETTINGS, WINDOW]
    client.unary(b"body", timeout=5.0)
    out = client.out()
    assert [(item.kind, item.flags, item.stream_id) for item in out] == [(HEADERS, 4, 1), (DATA, 1, 1)]
    assert out[0].headers == {
        ":method": "POST",
        ":path": "/a.B/C",
        ":scheme": "http",
        ":authority": "test:1",
        "te": "trailers",
        "content-type": "application/grpc",
        "user-agent": "tests",
        "grpc-timeout": "5S",
    }
    assert list(out[0].headers)[:4] == [":method", ":path", ":scheme", ":authority"]
    assert out[1].payload == message(b"body")


def test_repeated_request_headers_are_hpack_indexed() -> None:
    client = Client()
    sizes = []
    for number in range(5):
        client.unary(path=b"/a.B/C")
        client.unary(path=b"/a.B/D")
        out = of(client.out(), HEADERS)
        assert [item.headers[":path"] for item in out] == ["/a.B/C", "/a.B/D"]
        sizes.append(len(out[0].payload))
        del number
    assert sizes[-1] < 12 < sizes[0]


def test_grpc_client_matches_out_of_order_responses_to_their_calls() -> None:
    client = Client()
    calls = [client.unary() for _ in range(3)]
    client.out()
    # In the second round, the client has already seen the responses' header blocks.
    for _ in range(2):
        client.feed(client.answer(calls[2].stream_id, b"c") + client.answer(calls[0].stream_id, b"a"))
        client.feed(client.answer(calls[1].stream_id, b"b"))
        assert [call.result for call in calls] == [b"a", b"b", b"c"]
        calls = [client.unary() for _ in range(3)]
        client.out()


def test_grpc_client_parses_responses_split_at_any_byte() -> None:
    def scripted(client: Client) -> tuple[bytes, list[Outcome]]:
        calls = [client.unary() for _ in range(5)]
        client.out()
        data = client.answer(1, b"one") + client.answer(3, bytes(70))
        data += (
            client.initial(5)
            + frame(DATA, 0, 5, message(b"five")[:3])
            + frame(DATA, 8, 5, b"\1" + message(b"five")[3:] + b"\0")
        )
        data += client.trailers(5) + client.headers(7, (":status", "200"), ("grpc-status", "5"), end=True)
        block = bytes(client.encoder.encode([(":status", "200"), ("content-type", "application/grpc")]))
        data += frame(HEADERS, 0, 9, block[:1]) + frame(CONTINUATION, 4, 9, block[1:])
        data += frame(DATA, 0, 9, message(b"")) + client.trailers(9)
        return data, calls

    data, _ = scripted(Client())
    for at in range(len(data) + 1):
        client = Client()
        _, calls = scripted(client)
        pieces = [data[:at], data[at:]] if at < len(data) else [bytes((byte,)) for byte in data]
        for piece in pieces:
            client.feed(piece)
        assert [call.result for call in calls] == [b"one", bytes(70), b"five", None, b""]
        assert calls[3].error is not None
        assert calls[3].error.code == 5
        assert client.machine.stream_count == 0


def test_client_maps_trailers_and_http_statuses_to_grpc_code_and_message() -> None:
    client = Client()
    calls = [client.unary() for _ in range(4)]
    client.feed(client.initial(1) + client.trailers(1, 9, "50%25 %C3%A4"))
    client.feed(client.headers(3, (":status", "200"), ("grpc-status", "14"), ("grpc-message", "x"), end=True))
    client.feed(client.headers(5, (":status", "503"), ("content-type", "text/html"), end=True))
    client.feed(client.initial(7) + frame(DATA, 1, 7, message(b"x")))
    errors = [(call.error.code, call.error.message) for call in calls if call.error]
    assert errors[:2] == [(9, "50% ä"), (14, "x")]
    assert errors[2][0] == Code.UNAVAILABLE
    assert errors[3] == (Code.INTERNAL, "the server ended the stream without a status")


@pytest.mark.parametrize(
    ("code", "status", "sent"),
    [
        (ErrorCode.REFUSED_STREAM, Code.UNAVAILABLE, False),
        (ErrorCode.CANCEL, Code.CANCELLED, True),
        (ErrorCode.ENHANCE_YOUR_CALM, Code.RESOURCE_EXHAUSTED, True),
        (ErrorCode.INTERNAL_ERROR, Code.INTERNAL, True),
    ],
)
def test_client_maps_rst_stream_codes_to_grpc_statuses(code: ErrorCode, status: Code, sent: bool) -> None:
    client = Client()
    call = client.unary()
    client.feed(frame(RST, 0, 1, pack(">I", code)))
    assert call.error is not None
    assert (call.error.code, call.error.sent) == (status, sent)


def test_goaway_fails_only_the_calls_above_its_last_stream_id() -> None:
    client = Client()
    calls = [client.unary() for _ in range(3)]
    client.feed(frame(GOAWAY, 0, 0, pack(">II", 0x7FFFFFFF, 0)))
    assert not any(call.done() for call in calls)
    late = client.unary()
    assert late.error is not None
    assert not late.error.sent
    client.feed(frame(GOAWAY, 0, 0, pack(">II", 3, 0) + b"bye"))
    assert calls[2].error is not None
    assert not calls[2].error.sent
    assert "bye" in calls[2].error.message
    client.feed(client.answer(1, b"a") + client.answer(3, b"b"))
    assert [call.result for call in calls[:2]] == [b"a", b"b"]
    assert client.machine.draining


def test_lost_connection_fails_open_calls_as_unavailable_and_marks_them_sent() -> None:
    client = Client()
    call = client.unary()
    stream = Recorder(client.machine)
    client.machine.start_stream(stream, b"/a.B/S")
    client.machine.connection_failed("gone")
    assert call.error is not None
    assert (call.error.code, call.error.sent) == (Code.UNAVAILABLE, True)
    assert stream.ends[0] is not None
    late = client.unary()
    assert late.error is not None
    assert not late.error.sent


def test_client_queues_calls_above_the_servers_stream_limit() -> None:
    client = Client(greeting=settings((3, 2)))
    calls = [client.unary(b"%d" % number) for number in range(5)]
    stream = Recorder(client.machine)
    client.machine.start_stream(stream, b"/a.B/S")
    stream.send_framed(message(b"early"))
    stream.end_sending()
    assert len(of(client.out(), HEADERS)) == 2
    out = client.feed(client.answer(1, b"") + client.answer(3, b""))
    assert [item.payload[5:] for item in of(out, DATA)] == [b"2", b"3"]
    client.machine.cancel_unary(calls[4])
    out = client.feed(client.answer(5, b"") + client.answer(7, b""))
    assert [(item.payload[5:], item.flags) for item in of(out, DATA)] == [(b"early", 0), (b"", 1)]
    assert calls[4].result is None
    client.feed(client.answer(9, b"end"))
    assert stream.messages == [b"end"]
    assert stream.ends == [None]


@pytest.mark.parametrize(("passed", "status"), [(0.9, Code.CANCELLED), (1.0, Code.DEADLINE_EXCEEDED)])
def test_client_reports_a_server_cancel_at_the_deadline_as_deadline_exceeded(passed: float, status: Code) -> None:
    client = Client()
    outcome = client.unary(timeout=1.0)
    client.clock.now += passed
    client.feed(frame(RST, 0, 1, pack(">I", ErrorCode.CANCEL)))
    assert outcome.error is not None
    assert outcome.error.code == status


def test_grpc_client_maps_an_unknown_status_with_a_deadline_message_to_deadline_exceeded() -> None:
    """As etcd 3.5 does for Lock and Campaign."""
    client = Client()
    outcome, other = client.unary(timeout=1.0), client.unary(timeout=1.0)
    client.feed(client.initial(1) + client.trailers(1, 2, "context deadline exceeded"))
    client.feed(client.initial(3) + client.trailers(3, 2, "something else"))
    assert [call.error and call.error.code for call in (outcome, other)] == [Code.DEADLINE_EXCEEDED, Code.UNKNOWN]


def test_grpc_client_fails_only_the_call_whose_response_headers_are_oversized() -> None:
    client = Client(WireLimits(header_list_bytes_max=1000))
    first, second = client.unary(), client.unary()
    out = client.feed(client.headers(1, (":status", "200"), ("content-type", "application/grpc"), ("x", "v" * 1000)))
    assert first.error is not None
    assert of(out, RST, 1)
    client.feed(client.answer(3, b"fine"))
    assert second.result == b"fine"


def test_cancelling_a_client_call_sends_rst_stream_and_ignores_a_late_response() -> None:
    client = Client()
    call = client.unary()
    client.out()
    client.machine.cancel_unary(call)
    assert [(item.kind, item.code) for item in client.out()] == [(RST, ErrorCode.CANCEL)]
    assert client.feed(client.answer(1, b"late")) == []
    assert not call.done()
    stream = Recorder(client.machine)
    client.machine.start_stream(stream, b"/a.B/S")
    client.out()
    client.machine.cancel_stream(stream, GrpcError(Code.CANCELLED, "x"))
    assert of(client.out(), RST)
    assert len(stream.ends) == 1


@pytest.mark.parametrize("arrived", [0, 1, 2, 3])
def test_in_flight_grpc_call_transferred_to_another_future_completes_without_a_stream_reset(arrived: int) -> None:
    client = Client()
    call, heir, body = client.unary(), Outcome(), b"answer"
    client.out()
    data = message(body)
    parts = [client.initial(1), frame(DATA, 0, 1, data[:7]), frame(DATA, 0, 1, data[7:]), client.trailers(1)]
    client.feed(b"".join(parts[:arrived]))
    assert client.machine.hand_over(call, heir)
    assert not of(client.out() + client.feed(b"".join(parts[arrived:])), RST)
    assert (call.done(), heir.result) == (False, body)
    assert not client.machine.hand_over(heir, Outcome())


def test_grpc_client_fails_both_sent_and_queued_calls_at_their_deadlines() -> None:
    client = Client(greeting=settings((3, 1)))
    first = client.unary(timeout=5)
    waiting = client.unary(timeout=3)
    forever = client.unary()
    client.out()
    start = client.clock.now
    assert client.machine.expire(start) == start + 3
    assert client.machine.expire(start + 3) == start + 5
    assert waiting.error is not None
    assert (waiting.error.code, waiting.error.sent) == (Code.DEADLINE_EXCEEDED, False)
    assert client.machine.expire(start + 5) is None
    assert first.error is not None
    assert first.error.code == Code.DEADLINE_EXCEEDED
    out = client.out()
    assert of(out, RST)[0].code == ErrorCode.CANCEL
    assert of(out, HEADERS)[0].stream_id == 3
    assert not forever.done()


def test_client_sends_a_large_request_only_as_flow_control_windows_allow() -> None:
    client = Client(greeting=settings((4, 100)))
    call = client.unary(bytes(995))
    out = client.out()
    assert sum(len(item.payload) for item in of(out, DATA)) == 100
    out = client.feed(frame(WINDOW, 0, 1, pack(">I", 400)))
    assert sum(len(item.payload) for item in of(out, DATA)) == 400
    out = client.feed(settings((4, 700)))
    assert sum(len(item.payload) for item in of(out, DATA)) == 500
    assert of(out, DATA)[-1].end_stream
    client.feed(client.answer(1, b"ok"))
    assert call.result == b"ok"


def test_small_request_does_not_exceed_the_connection_window_by_a_single_byte() -> None:
    client = Client()
    # Each request takes 1,024 bytes, so 64 of them take one byte more than the initial window.
    for _ in range(64):
        client.unary(bytes(1019))
    assert sum(len(item.payload) for item in of(client.out(), DATA)) == 65_535


def test_grpc_client_stops_sending_a_request_body_when_the_server_responds_early() -> None:
    client = Client(greeting=settings((4, 100)))
    call = client.unary(bytes(1000))
    client.out()
    out = client.feed(client.headers(1, (":status", "200"), ("grpc-status", "8"), end=True))
    assert of(out, RST)
    assert call.error is not None
    assert call.error.code == 8
    assert client.machine._queued_bytes == 0


def test_client_withholds_a_streams_window_update_until_its_messages_are_read() -> None:
    client = Client(WireLimits(stream_window_bytes=1000, connection_window_bytes=10_000))
    stream = Recorder(client.machine)
    client.machine.start_stream(stream, b"/a.B/S")
    client.out()
    out = client.feed(
        client.initial(1) + frame(DATA, 0, 1, message(bytes(495))) + frame(DATA, 0, 1, message(bytes(495)))
    )
    assert of(out, WINDOW, 1) == []
    stream.unread = 0
    stream.grant()
    assert unpack(">I", of(client.out(), WINDOW, 1)[0].payload) == (1000,)
    out = client.feed(frame(DATA, 0, 1, bytes(1001)))
    assert of(out, RST, 1)[0].code == ErrorCode.CANCEL
    assert stream.ends[0] is not None


def test_grpc_client_receives_a_message_larger_than_its_flow_control_window() -> None:
    client = Client(WireLimits(stream_window_bytes=1000))
    stream = Recorder(client.machine)
    client.machine.start_stream(stream, b"/a.B/S")
    client.feed(client.initial(1))
    body = message(bytes(5000))
    window = 1000
    for at in range(0, len(body), 250):
        piece = body[at : at + 250]
        window -= len(piece)
        assert window >= 0
        for item in of(client.feed(frame(DATA, 0, 1, piece)), WINDOW, 1):
            window += unpack(">I", item.payload)[0]
    assert stream.messages == [bytes(5000)]


def _granted(out: list[Frame]) -> int:
    return sum(unpack(">I", item.payload)[0] for item in of(out, WINDOW, 1))


@pytest.mark.parametrize(("size", "window"), [(100, 1000), (2000, 8020), (50_000, 10_000)])
def test_stream_window_grows_with_a_large_response_up_to_the_connection_window(size: int, window: int) -> None:
    client = Client(WireLimits(stream_window_bytes=1000, connection_window_bytes=10_000))
    call = client.unary()
    out = client.feed(client.initial(1) + frame(DATA, 0, 1, message(bytes(size))[:50]))
    assert 1000 + _granted(out) == window + (50 if window > 1000 else 0)
    assert client.machine.response_bytes(call) == 50


def test_stream_window_does_not_grow_while_the_reader_is_behind() -> None:
    client = Client(WireLimits(stream_window_bytes=1000))
    stream = Recorder(client.machine)
    client.machine.start_stream(stream, b"/a.B/S")
    out = client.feed(client.initial(1) + frame(DATA, 0, 1, message(bytes(5)) + message(bytes(5000))[:990]))
    assert _granted(out) == 990


def test_flow_control_reset_is_an_internal_error() -> None:
    client = Client()
    call = client.unary()
    client.feed(frame(RST, 0, 1, pack(">I", ErrorCode.FLOW_CONTROL_ERROR)))
    assert call.error is not None
    assert call.error.code == Code.INTERNAL


def test_grpc_client_stream_still_receives_after_half_close_but_rejects_sends() -> None:
    client = Client()
    stream = Recorder(client.machine)
    client.machine.start_stream(stream, b"/a.B/S", None, ((b"x-bin", b"\1\2"), (b"token", b"t")))
    stream.send_framed(message(b"a"))
    out = client.out()
    assert out[0].headers["x-bin"] == "AQI"
    assert out[0].headers["token"] == "t"
    client.feed(client.initial(1) + frame(DATA, 0, 1, message(b"1") + message(b"2")))
    stream.end_sending()
    stream.end_sending()
    assert [(item.kind, item.flags) for item in client.out()] == [(DATA, 1)]
    with pytest.raises(UsageError):
        stream.send_framed(message(b"late"))
    client.feed(client.trailers(1))
    assert stream.messages == [b"1", b"2"]
    assert stream.ends == [None]


def test_client_never_adds_the_auth_token_to_the_hpack_table() -> None:
    client = Client()
    stream = Recorder(client.machine)
    client.machine.start_stream(stream, b"/a.B/S", None, ((b"token", b"secret-value"),))
    assert all(value != b"secret-value" for _, value in client.machine._encoder.header_table.dynamic_entries)


def test_client_obeys_a_smaller_header_table_size_from_the_server() -> None:
    client = Client(greeting=settings((1, 0), (3, 100)))
    client.decoder.max_allowed_table_size = 0
    for _ in range(3):
        client.unary()
        assert of(client.out(), HEADERS)[0].headers[":path"] == "/a.B/C"


def test_client_rejects_uppercase_and_reserved_metadata_names() -> None:
    client = Client()
    for name in (b"Upper", b":path", b"grpc-timeout"):
        with pytest.raises(UsageError):
            client.machine.start_unary(Outcome(), b"/a.B/C", b"", None, ((name, b"x"),))


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(DATA, 0, 99, b"x"), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 4, 2, b"\x88"), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 4, 1, b"\xff\xff\xff\xff\xff"), ErrorCode.COMPRESSION_ERROR),
        (frame(PUSH, 4, 1, bytes(4)), ErrorCode.PROTOCOL_ERROR),
        (frame(DATA, 0, 1, bytes(16385)), ErrorCode.FRAME_SIZE_ERROR),
        (frame(RST, 0, 9, bytes(4)), ErrorCode.PROTOCOL_ERROR),
        (frame(PING, 0, 0, bytes(8)) * 1001, ErrorCode.ENHANCE_YOUR_CALM),
        (settings() * 101, ErrorCode.ENHANCE_YOUR_CALM),
    ],
)
def test_grpc_client_closes_the_connection_when_the_server_violates_http2(data: bytes, code: ErrorCode) -> None:
    client = Client()
    call = client.unary()
    client.out()
    assert of(client.feed(data), GOAWAY)[0].code == code
    assert call.error is not None
    assert call.error.code == Code.UNAVAILABLE
    assert client.machine.closing


@pytest.mark.parametrize(
    "extra",
    [
        lambda client: client.initial(1) + client.initial(1) + frame(DATA, 0, 1, b"\0"),
        lambda client: client.initial(1) + frame(DATA, 0, 1, message(b"a") + message(b"b")),
        lambda client: client.initial(1) + client.trailers(1),
        lambda client: client.headers(1, ("grpc-status", "0")),
        lambda client: client.initial(1) + frame(DATA, 0, 1, b"\x01\0\0\0\0"),
        lambda client: client.initial(1) + frame(DATA, 0, 1, b"\0\0\0\0\x09abc") + client.trailers(1),
        lambda client: client.headers(
            1, (":status", "200"), ("content-type", "application/grpc"), ("grpc-encoding", "gzip")
        ),
        lambda client: client.headers(1, (":status", "200"), ("content-type", "text/html")),
        lambda client: client.headers(1, (":status", "200"), ("content-type", "application/grpc"), end=True),
    ],
)
def test_grpc_client_fails_only_the_call_whose_response_is_malformed(extra: object) -> None:
    client = Client()
    call, other = client.unary(), client.unary()
    client.out()
    client.feed(extra(client))  # type: ignore[operator]
    if not call.done():
        client.feed(client.trailers(1))
    assert call.error is not None
    assert not client.machine.closing
    client.feed(client.answer(3, b"fine"))
    assert other.result == b"fine"


def test_client_skips_informational_1xx_response_headers() -> None:
    client = Client()
    call = client.unary()
    client.feed(client.headers(1, (":status", "103"), ("link", "x")) + client.answer(1, b"x"))
    assert call.result == b"x"


def test_client_sends_keepalive_pings_only_while_calls_are_open() -> None:
    client = Client()
    tick = client.machine.on_tick
    assert tick(client.clock.now, 5.0, 2.0) is None
    assert tick(client.clock.now + 60, 5.0, 2.0) is None
    # The client sends no keepalive ping while no call is open.
    assert client.out() == []
    client.unary()
    client.out()
    assert tick(client.clock.now + 70, 5.0, 2.0) is None
    assert [item.kind for item in client.out()] == [PING]
    assert tick(client.clock.now + 73, 5.0, 2.0) == "keep-alive ping not answered"


@pytest.mark.parametrize("is_open", [False, True])
def test_client_pings_stay_within_the_servers_rate_limit(is_open: bool) -> None:
    """Against our own server's rule, which is grpc-go's; as when one lock call after the other times out."""
    client, server = Client(), Server()
    server.feed(server.request(1, "/test.Echo/Hold" if is_open else "/test.Echo/Echo"))
    if is_open:
        client.unary()
        client.out()
    pings = 0
    for _ in range(60):
        client.clock.now += 1.0
        server.clock.now += 1.0
        client.machine.send_keepalive(client.clock.now)
        sent = of(client.out(), PING)
        pings += len(sent)
        for item in server.feed(b"".join(frame(PING, 0, 0, ping.payload) for ping in sent)):
            client.feed(frame(item.kind, item.flags, item.stream_id, item.payload))
        client.machine.on_tick(client.clock.now, None, 10.0)
    assert not server.machine.closing
    assert pings >= (9 if is_open else 2)


def test_periodic_pings_earn_no_strike_however_their_delays_vary() -> None:
    client, server = Client(), Server()
    server.feed(server.request(1, "/test.Echo/Hold"))
    client.unary()
    client.out()
    for delay in [1.5, 0.0] * 10:
        while not (pings := of(client.out(), PING)):
            client.clock.now += 0.125
            assert client.machine.on_tick(client.clock.now, 5.0, 5.0) is None
        client.clock.now += delay
        server.clock.now = client.clock.now
        assert client.machine.silent_seconds == 5.0 + delay
        (ack,) = server.feed(frame(PING, 0, 0, pings[0].payload))
        client.feed(frame(ack.kind, ack.flags, ack.stream_id, ack.payload))
        assert client.machine.silent_seconds == 0
    assert server.machine._ping_strikes == 0


def test_grpc_client_tolerates_one_server_ping_per_call_but_disconnects_on_a_ping_flood() -> None:
    client = Client(WireLimits(idle_frames_base=5, idle_frames_per_work=1))
    # A grpc-go server sends such pings to estimate the bandwidth-delay product of the connection.
    for number in range(50):
        outcome = client.unary()
        client.feed(frame(PING, 0, 0, b"measure!"))
        client.feed(client.answer(2 * number + 1, b"ok"))
        assert outcome.result == b"ok"
    for _ in range(200):
        client.feed(frame(PING, 0, 0, b"flooding"))
    assert client.machine.closing


@pytest.mark.parametrize(("size", "frame_sizes"), [(16_379, [16_384]), (16_380, [16_384, 1])])
def test_request_is_split_at_the_servers_frame_size(size: int, frame_sizes: list[int]) -> None:
    client = Client()
    client.unary(bytes(size))
    assert [len(item.payload) for item in of(client.out(), DATA) if item.payload] == frame_sizes


def test_small_request_with_headers_that_exceed_a_frame_sends_a_continuation() -> None:
    client = Client()
    client.machine.start_unary(Outcome(), b"/a.B/C", b"hi", None, ((b"token", b"~" * 17_000),))
    sent = client.machine.data_to_send()
    first_frame_bytes = int.from_bytes(sent[:3])
    assert first_frame_bytes <= 16_384
    assert sent[9 + first_frame_bytes + 3] == CONTINUATION


def test_stream_counts_the_bytes_of_a_response_that_is_still_incomplete() -> None:
    client = Client()
    stream = Recorder(client.machine)
    client.machine.start_stream(stream, b"/a.B/S")
    client.out()
    client.feed(client.initial(1))
    assert stream.received_bytes == 0
    client.feed(frame(DATA, 0, 1, message(bytes(100))[:30]))
    assert (stream.received_bytes, stream.messages) == (30, [])


@pytest.mark.parametrize("is_kvserver", [False, True])
def test_connection_is_direct_only_if_the_server_has_identified_itself_as_kvserver(is_kvserver: bool) -> None:
    client = Client(greeting=settings((SETTINGS_KVSERVER, 1)) if is_kvserver else settings())
    client.feed(settings((3, 1000)))
    assert client.machine.is_direct is is_kvserver
