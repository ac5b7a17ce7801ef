"""Each bound of a connection, reached with raw frames."""

from __future__ import annotations

from struct import pack

import pytest

from kvserver.wire.frames import ErrorCode
from kvserver.wire.limits import TokenBucket, WireLimits
from tests.kvserver.wire.raw import (
    CONTINUATION,
    DATA,
    GOAWAY,
    HEADERS,
    PING,
    PRIORITY,
    PUSH,
    RST,
    SETTINGS,
    WINDOW,
    Frame,
    Server,
    answer,
    frame,
    message,
    of,
    settings,
)

pytestmark = pytest.mark.slow


def _goaway(out: list[Frame]) -> tuple[int, bytes]:
    item = of(out, GOAWAY)[-1]
    return item.code, item.payload[8:]


def test_token_bucket_rate_limiter_refills_over_time_up_to_its_capacity() -> None:
    bucket = TokenBucket(2, 1.0)
    assert [bucket.take(0), bucket.take(0), bucket.take(0)] == [True, True, False]
    assert [bucket.take(1.5), bucket.take(1.5)] == [True, False]
    assert [bucket.take(100), bucket.take(100), bucket.take(100)] == [True, True, False]


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(DATA, 0, 0, b"x"), ErrorCode.PROTOCOL_ERROR),
        (frame(DATA, 0, 99, b"x"), ErrorCode.PROTOCOL_ERROR),
        (frame(DATA, 8, 1, b"\x05abc"), ErrorCode.PROTOCOL_ERROR),
        (frame(DATA, 8, 1, b""), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 4, 0, b"\x82"), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 4, 2, b"\x83"), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 4 | 0x20, 1, b"\0\0"), ErrorCode.FRAME_SIZE_ERROR),
        (frame(HEADERS, 4 | 0x20, 1, b"\0\0\0\x01\0\x83"), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 4 | 8, 1, b"\xff\x83"), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 4, 1, b"\xff\xff\xff\xff\xff"), ErrorCode.COMPRESSION_ERROR),
        (frame(HEADERS, 4, 1, b"\xbf"), ErrorCode.COMPRESSION_ERROR),
        (frame(HEADERS, 4, 1, b"\x80"), ErrorCode.COMPRESSION_ERROR),
        (frame(HEADERS, 4, 1, b"\x83\x20"), ErrorCode.COMPRESSION_ERROR),
        (frame(HEADERS, 4, 1, b"\x3f\xff\xff\x01\x83"), ErrorCode.COMPRESSION_ERROR),
        (frame(PRIORITY, 0, 0, bytes(5)), ErrorCode.PROTOCOL_ERROR),
        (frame(RST, 0, 0, bytes(4)), ErrorCode.PROTOCOL_ERROR),
        (frame(RST, 0, 1, bytes(3)), ErrorCode.FRAME_SIZE_ERROR),
        (frame(RST, 0, 99, bytes(4)), ErrorCode.PROTOCOL_ERROR),
        (frame(SETTINGS, 0, 1), ErrorCode.PROTOCOL_ERROR),
        (frame(SETTINGS, 0, 0, bytes(5)), ErrorCode.FRAME_SIZE_ERROR),
        (frame(SETTINGS, 1, 0, bytes(6)), ErrorCode.FRAME_SIZE_ERROR),
        (settings((2, 2)), ErrorCode.PROTOCOL_ERROR),
        (settings((4, 0x80000000)), ErrorCode.FLOW_CONTROL_ERROR),
        (settings((5, 16383)), ErrorCode.PROTOCOL_ERROR),
        (settings((5, 1 << 24)), ErrorCode.PROTOCOL_ERROR),
        (frame(PUSH, 4, 1, bytes(4)), ErrorCode.PROTOCOL_ERROR),
        (frame(PING, 0, 1, bytes(8)), ErrorCode.PROTOCOL_ERROR),
        (frame(PING, 0, 0, bytes(7)), ErrorCode.FRAME_SIZE_ERROR),
        (frame(GOAWAY, 0, 1, bytes(8)), ErrorCode.PROTOCOL_ERROR),
        (frame(GOAWAY, 0, 0, bytes(7)), ErrorCode.FRAME_SIZE_ERROR),
        (frame(WINDOW, 0, 0, bytes(4)), ErrorCode.PROTOCOL_ERROR),
        (frame(WINDOW, 0, 0, bytes(3)), ErrorCode.FRAME_SIZE_ERROR),
        (frame(WINDOW, 0, 99, pack(">I", 1)), ErrorCode.PROTOCOL_ERROR),
        (frame(WINDOW, 0, 0, pack(">I", 0x7FFFFFFF)), ErrorCode.FLOW_CONTROL_ERROR),
        (frame(CONTINUATION, 4, 1, b"\x83"), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 0, 1, b"\x83") + frame(PING, 0, 0, bytes(8)), ErrorCode.PROTOCOL_ERROR),
        (frame(HEADERS, 0, 1, b"\x83") + frame(CONTINUATION, 4, 3, b"\x86"), ErrorCode.PROTOCOL_ERROR),
        (frame(DATA, 0, 1, bytes(16385)), ErrorCode.FRAME_SIZE_ERROR),
        (frame(HEADERS, 4, 1, bytes(20000)), ErrorCode.FRAME_SIZE_ERROR),
    ],
)
def test_grpc_server_answers_an_http2_violation_with_goaway_and_the_matching_error_code(
    data: bytes, code: ErrorCode
) -> None:
    server = Server()
    assert _goaway(server.feed(data))[0] == code
    assert server.machine.closing
    assert server.feed(server.request(1)) == []


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (frame(WINDOW, 0, 1, bytes(4)), ErrorCode.PROTOCOL_ERROR),
        (frame(WINDOW, 0, 1, pack(">I", 0x7FFFFFFF)), ErrorCode.FLOW_CONTROL_ERROR),
        (frame(PRIORITY, 0, 1, bytes(4)), ErrorCode.FRAME_SIZE_ERROR),
        (frame(DATA, 0, 1, b"x"), ErrorCode.STREAM_CLOSED),
    ],
)
def test_grpc_server_resets_only_the_affected_stream_on_an_http2_stream_error(data: bytes, code: ErrorCode) -> None:
    server = Server()
    server.feed(server.request(1, "/test.Echo/Hold"))
    out = server.feed(data)
    assert of(out, RST, 1)[0].code == code
    assert not server.machine.closing
    assert answer(server.feed(server.request(3)), 3)[1]["grpc-status"] == "0"


def test_server_ignores_the_reserved_bit_of_a_stream_id() -> None:
    server = Server()
    data = bytearray(server.request(1) + server.request(3))
    place = 0
    while place < len(data):
        if data[place + 8] == 1:
            data[place + 5] |= 0x80
        place += 9 + int.from_bytes(data[place : place + 3], "big")
    out = server.feed(bytes(data))
    assert [answer(out, stream_id)[1]["grpc-status"] for stream_id in (1, 3)] == ["0", "0"]


def test_server_closes_the_connection_on_a_decreasing_stream_id() -> None:
    server = Server()
    server.feed(server.request(5))
    assert _goaway(server.feed(server.request(3)))[0] == ErrorCode.STREAM_CLOSED


def test_server_refuses_streams_above_the_concurrency_limit() -> None:
    server = Server(WireLimits(streams_max=3))
    for stream_id in (1, 3, 5):
        server.feed(server.request(stream_id, "/test.Echo/Hold"))
    out = server.feed(server.request(7, "/test.Echo/Hold"))
    assert [(item.kind, item.stream_id, item.code) for item in out] == [(RST, 7, ErrorCode.REFUSED_STREAM)]
    server.machine.respond(1, b"")
    server.out()
    server.feed(server.request(9, "/test.Echo/Hold"))
    assert len(server.calls) == 4


@pytest.mark.parametrize("flags", [4, 5])
def test_oversized_request_header_list_resets_only_its_stream(flags: int) -> None:
    server = Server(WireLimits(header_list_bytes_max=1000))
    out = server.feed(frame(HEADERS, flags, 1, server.block(x="v" * 990)))
    assert [(item.kind, item.stream_id, item.code) for item in out] == [(RST, 1, ErrorCode.FRAME_SIZE_ERROR)]
    if flags == 4:
        assert server.feed(frame(DATA, 1, 1, b"what was under way")) == []
    # The next request succeeds, so the server's HPACK table is still in sync with the client's.
    assert answer(server.feed(server.request(3)), 3)[1]["grpc-status"] == "0"


@pytest.mark.parametrize("references", [300, 16_000])
def test_grpc_server_sends_goaway_on_an_hpack_decompression_bomb(references: int) -> None:
    """One large indexed field, then references to it: few bytes, a huge list."""
    server = Server()
    literal = b"\x40\x01x\x7f" + bytes((0x80 | (3000 - 127) & 0x7F, (3000 - 127) >> 7)) + b"v" * 3000
    bomb = literal + b"\xbe" * references
    data = frame(HEADERS, 0, 1, bomb[:16000]) + frame(CONTINUATION, 4, 1, bomb[16000:])
    assert _goaway(server.feed(data))[0] == ErrorCode.ENHANCE_YOUR_CALM


def test_hpack_bomb_using_a_table_entry_of_an_earlier_request_is_refused() -> None:
    server = Server()
    server.feed(frame(HEADERS, 5, 1, server.block(x="v" * 3000)))
    assert _goaway(server.feed(frame(HEADERS, 5, 3, b"\xbe" * 100)))[0] == ErrorCode.ENHANCE_YOUR_CALM


def test_grpc_server_sends_goaway_on_a_flood_of_continuation_frames() -> None:
    server = Server()
    data = frame(HEADERS, 0, 1, b"\x83") + b"".join(frame(CONTINUATION, 0, 1) for _ in range(64))
    assert server.feed(data) == []
    assert _goaway(server.feed(frame(CONTINUATION, 0, 1)))[0] == ErrorCode.ENHANCE_YOUR_CALM


def test_grpc_server_sends_goaway_when_continuation_frames_exceed_the_header_size_limit() -> None:
    server = Server()
    data = frame(HEADERS, 0, 1, bytes(16384)) + b"".join(frame(CONTINUATION, 0, 1, bytes(16384)) for _ in range(16))
    assert _goaway(server.feed(data))[0] == ErrorCode.ENHANCE_YOUR_CALM


def test_grpc_server_sends_goaway_when_stream_resets_exceed_the_rate_limit() -> None:
    server = Server(WireLimits(reset_burst=50, resets_per_second=10))
    stream_id = 1
    for _ in range(50):
        server.feed(server.request(stream_id, "/test.Echo/Hold") + frame(RST, 0, stream_id, pack(">I", 8)))
        stream_id += 2
    assert not server.machine.closing
    server.clock.now += 1
    for _ in range(10):
        server.feed(server.request(stream_id, "/test.Echo/Hold") + frame(RST, 0, stream_id, pack(">I", 8)))
        stream_id += 2
    assert not server.machine.closing
    out = server.feed(server.request(stream_id, "/test.Echo/Hold") + frame(RST, 0, stream_id, pack(">I", 8)))
    assert _goaway(out) == (ErrorCode.ENHANCE_YOUR_CALM, b"too many stream resets")


def test_server_resets_provoked_by_the_client_count_towards_the_reset_limit() -> None:
    """CVE-2025-8671: the client lets the server reset, by breaking a rule of each stream."""
    server = Server(WireLimits(reset_burst=50, resets_per_second=10))
    out: list[Frame] = []
    for number in range(51):
        stream_id = 2 * number + 1
        out = server.feed(server.request(stream_id, "/test.Echo/Hold") + frame(WINDOW, 0, stream_id, bytes(4)))
    assert _goaway(out)[0] == ErrorCode.ENHANCE_YOUR_CALM


def test_grpc_server_sends_goaway_on_a_flood_of_settings_frames() -> None:
    server = Server(WireLimits(settings_burst=20))
    assert _goaway(server.feed(settings() * 20))[0] == ErrorCode.ENHANCE_YOUR_CALM


@pytest.mark.parametrize(
    "flood",
    [
        frame(DATA, 0, 1),
        frame(DATA, 8, 1, b"\x00"),
        frame(PRIORITY, 0, 1, bytes(5)),
        frame(0x77, 0, 0, b"?"),
        frame(PING, 1, 0, bytes(8)),
        frame(WINDOW, 0, 0, pack(">I", 1)),
        frame(WINDOW, 0, 1, pack(">I", 1)),
    ],
)
def test_grpc_server_sends_goaway_on_a_flood_of_frames_that_carry_no_request(flood: bytes) -> None:
    server = Server(WireLimits(idle_frames_base=100, idle_frames_per_work=10))
    server.feed(frame(SETTINGS, 1, 0) + frame(HEADERS, 4, 1, server.block("/test.Echo/Chat")))
    server.feed(flood * 100)
    assert not server.machine.closing
    assert _goaway(server.feed(flood))[0] == ErrorCode.ENHANCE_YOUR_CALM


def test_grpc_server_does_not_treat_window_updates_between_requests_as_a_flood() -> None:
    server = Server(WireLimits(idle_frames_base=10, idle_frames_per_work=10))
    for number in range(200):
        stream_id = 2 * number + 1
        server.feed(frame(WINDOW, 0, 0, pack(">I", 5)) * 4 + server.request(stream_id))
    assert not server.machine.closing


def test_grpc_server_send_queue_stays_bounded_under_one_byte_window_updates() -> None:
    server = Server(WireLimits(idle_frames_base=10, idle_frames_per_work=2))
    server.feed(settings((4, 0)))
    server.feed(server.request(1, body=bytes(10000)))
    for _ in range(5000):
        server.feed(frame(WINDOW, 0, 1, pack(">I", 1)))
        if server.machine.closing:
            break
    # The server need not close the connection, because each one-byte DATA frame counts as useful work, and costs the
    # client a frame too. The send queue must not grow, however.
    assert server.machine._queued_bytes <= 10005


# -- keep-alive pings, grpc-go's rule --------------------------------------------------------------------------------


def _ping(server: Server) -> list[Frame]:
    return server.feed(frame(PING, 0, 0, bytes(8)))


def test_frequent_pings_without_streams_get_goaway_after_two_strikes() -> None:
    server = Server()
    _ping(server)
    for _ in range(2):
        server.clock.now += 60
        assert of(_ping(server), GOAWAY) == []
    server.clock.now += 60
    assert _goaway(_ping(server)) == (ErrorCode.ENHANCE_YOUR_CALM, b"too_many_pings")


def test_server_allows_a_ping_every_five_seconds_while_a_stream_is_open() -> None:
    server = Server()
    server.feed(frame(HEADERS, 4, 1, server.block("/test.Echo/Chat")))
    for _ in range(20):
        server.clock.now += 5
        assert of(_ping(server), GOAWAY) == []
    server.clock.now += 1
    _ping(server)
    server.clock.now += 1
    _ping(server)
    server.clock.now += 1
    assert _goaway(_ping(server))[1] == b"too_many_pings"


def test_grpc_server_resets_its_count_of_excess_client_pings_whenever_it_sends_a_response() -> None:
    server = Server()
    for number in range(20):
        for _ in range(2):
            server.clock.now += 0.1
            assert of(_ping(server), GOAWAY) == []
        server.feed(server.request(2 * number + 1, "/test.Echo/Fail" if number % 2 else "/test.Echo/Echo"))


# -- memory ----------------------------------------------------------------------------------------------------------


def test_grpc_server_reports_a_flow_control_error_when_a_client_exceeds_its_window() -> None:
    server = Server(WireLimits(stream_window_bytes=20_000, message_bytes_max=1 << 20))
    server.feed(frame(HEADERS, 4, 1, server.block()))
    server.feed(frame(DATA, 0, 1, message(bytes(10_000))[:9_000]))
    out = server.feed(frame(DATA, 0, 1, bytes(12_000)))
    assert of(out, RST, 1)[0].code == ErrorCode.FLOW_CONTROL_ERROR
    server = Server(WireLimits(connection_window_bytes=70_000))
    out = server.feed(b"".join(server.request(stream_id, body=bytes(16_000)) for stream_id in range(1, 11, 2)))
    assert _goaway(out)[0] == ErrorCode.FLOW_CONTROL_ERROR


def test_server_fails_calls_once_unread_responses_exceed_the_queue_limit() -> None:
    server = Server(WireLimits(queued_bytes_max=100_000))
    server.feed(settings((4, 0)))
    statuses = []
    for number in range(20):
        server.feed(server.request(2 * number + 1, "/test.Echo/Hold"))
        server.machine.respond(2 * number + 1, bytes(30_000))
        statuses.append(answer(server.out(), 2 * number + 1)[1].get("grpc-status"))
    # Small responses may fill the send queue up to twice its limit. Later ones fail with RESOURCE_EXHAUSTED (8).
    assert statuses == [None] * 7 + ["8"] * 13
    assert server.machine._queued_bytes == 7 * 30_005
    server.machine.pause()
    server.feed(server.request(99, "/test.Echo/Hold"))
    server.machine.respond(99, bytes(30_000))
    assert server.machine._queued_bytes == 7 * 30_005


def test_grpc_server_resets_a_stream_whose_handler_keeps_sending_past_the_buffer_limit() -> None:
    server = Server(WireLimits(queued_bytes_max=100_000))
    server.feed(settings((4, 0)))
    server.feed(frame(HEADERS, 4, 1, server.block("/test.Echo/Chat")))
    for _ in range(20):
        server.chats[0].stream.send(bytes(30_000))
    assert of(server.out(), RST, 1)[0].code == ErrorCode.ENHANCE_YOUR_CALM
    assert server.machine._queued_bytes == 0
    assert server.chats[0].events == ["closed"]


def test_grpc_server_header_cache_and_closed_stream_list_stay_bounded_over_many_requests() -> None:
    server = Server()
    for number in range(3000):
        server.feed(server.request(2 * number + 1, "/test.Echo/Nope", token=f"{number}"))
    machine = server.machine
    assert not machine.closing
    assert len(machine._blocks) <= 64
    assert len(machine._head_reader._heads) <= 64
    assert len(machine._closed_locally) <= 2000


def test_grpc_server_drops_a_client_that_stops_reading_but_keeps_one_that_reads_slowly() -> None:
    server = Server(WireLimits(high_water_bytes=1000, stall_seconds=60))
    server.feed(settings((4, 0)))
    server.feed(server.request(1, "/test.Echo/Hold"))
    server.machine.respond(1, bytes(3000))
    start = server.clock.now
    for second in range(0, 300, 10):
        server.feed(frame(WINDOW, 0, 1, pack(">I", 1)))
        assert server.machine.on_tick(start + second) is None
    assert server.machine.on_tick(start + 340) is None
    assert server.machine.on_tick(start + 361) == "the client stopped reading its responses"


def test_acknowledgements_of_server_keepalive_pings_never_count_as_a_flood() -> None:
    server = Server(WireLimits(idle_frames_base=10))
    for _ in range(100):
        server.clock.now += 7201
        server.machine.on_tick(server.clock.now)
        for item in of(server.out(), PING):
            server.feed(frame(PING, 1, 0, item.payload))
    assert server.machine._expected_acks <= 1
    assert server.machine._idle_frames == 0
    assert not server.machine.closing


def _open_and_cancel(server: Server, stream_ids: range) -> None:
    server.machine.receive(server.request(stream_ids[0], "/test.Echo/Hold"))
    block = server.block("/test.Echo/Hold")
    calls = [frame(HEADERS, 4, each, block) + frame(DATA, 1, each, message(b"")) for each in stream_ids[1:]]
    resets = [frame(RST, 0, each, ErrorCode.CANCEL.to_bytes(4, "big")) for each in stream_ids]
    server.machine.receive(b"".join(calls + resets))


def test_client_may_exceed_the_unadvertised_stream_limit_and_cancel_all_its_calls() -> None:
    server = Server()
    _open_and_cancel(server, range(1, 2 * 36_000, 2))
    assert len(server.calls) == WireLimits().streams_max
    assert server.machine.fault is None


@pytest.mark.parametrize(
    ("concurrency", "rounds", "seconds", "is_abuse"),
    [(4000, 8, 1, False), (4000, 8, 0, True), (100, 21, 0, True), (1, 2001, 0, True)],
)
def test_repeated_timeouts_are_distinguished_from_rapid_resets(
    concurrency: int, rounds: int, seconds: int, is_abuse: bool
) -> None:
    server = Server()
    for first in range(1, 2 * concurrency * rounds, 2 * concurrency):
        _open_and_cancel(server, range(first, first + 2 * concurrency, 2))
        server.clock.now += seconds
    assert ("too many stream resets" in str(server.machine.fault)) == is_abuse


def test_deferred_call_is_not_run_after_its_timeout() -> None:
    server = Server()
    late = server.request(1, "/test.Echo/Hold", b"late", grpc_timeout="100m")
    patient = server.request(3, "/test.Echo/Hold", b"patient", grpc_timeout="5S")
    server.machine.receive(late + patient, until=0)
    server.clock.now += 3
    server.machine.run_deferred(2)
    assert [body for *_, body in server.calls] == [b"patient"]
    assert answer(server.out(), 1)[1]["grpc-status"] == "4"


def test_unread_large_response_fails_neither_a_small_call_nor_a_stream() -> None:
    server = Server(WireLimits(queued_bytes_max=100_000))
    server.feed(server.request(1, "/test.Echo/Hold") + frame(HEADERS, 4, 3, server.block("/test.Echo/Chat")))
    server.machine.respond(1, bytes(200_000))
    out = server.out() + server.feed(frame(DATA, 0, 3, message(b"echo")) + server.request(5))
    out += server.feed(frame(WINDOW, 0, 0, (1000).to_bytes(4, "big")))
    assert answer(out, 3)[0] == message(b"echo")
    assert answer(out, 5)[0] == message(b"hi")
