"""Time slices: urgent calls overtake a burst of requests, which are deferred in order and within limits."""

from __future__ import annotations

import asyncio
import gzip
from typing import cast

import pytest
from hpack import Encoder

from kvserver.limits import WIRE_DEFERRED_CALLS_PER_TURN, WIRE_DEFERRED_OVERHEAD_BYTES, WIRE_SLICE_SECONDS
from kvserver.wire import server as server_module
from kvserver.wire import server_connection
from kvserver.wire.scheduler import Scheduler
from kvserver.wire.server import (
    GrpcServer,
    RequestHead,
    Responder,
    ServerConnection,
    ServerStream,
    StreamMethod,
    UnaryMethod,
)
from tests.kvserver.wire.raw import DATA, HEADERS, PREFACE, RST, Chat, FakeClock, frame, message, settings

pytestmark = pytest.mark.asyncio

RENEWALS, WATCH, FIRST_CALL = 1, 3, 5
"""Stream ids."""

BURST = 300
CALLS_PER_SLICE = 10


def headers(stream_id: int, path: str, extra: dict[str, str] | None = None) -> bytes:
    fields = {":method": "POST", ":scheme": "http", ":path": path, "content-type": "application/grpc", "te": "trailers"}
    fields |= extra or {}
    return frame(HEADERS, 4, stream_id, Encoder().encode([(name, value, True) for name, value in fields.items()]))


def data(stream_id: int, body: bytes, *, last: bool = False, split: bool = False) -> bytes:
    """Return a message in one frame, or in two, which takes the slow path."""
    framed = message(body)
    if split:
        return frame(DATA, 0, stream_id, framed[:3]) + frame(DATA, last, stream_id, framed[3:])
    return frame(DATA, last, stream_id, framed)


def calls(bodies: list[bytes], first: int = FIRST_CALL, *, split: bool = False) -> bytes:
    return b"".join(
        headers(first + 2 * number, "/test/Call") + data(first + 2 * number, body, last=True, split=split)
        for number, body in enumerate(bodies)
    )


def numbered(name: bytes, count: int = BURST) -> list[bytes]:
    return [b"%b %d" % (name, number) for number in range(count)]


class Transport(asyncio.Transport):
    is_paused = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        pass

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False


class Server:
    """A server whose handlers record their messages, and take a tenth of a slice of virtual time for each."""

    def __init__(self) -> None:
        self.handled: list[bytes] = []
        self._clock = FakeClock()
        self._connections: list[ServerConnection] = []
        handle = self._handle

        class Stream(Chat):
            def on_message(self, body: bytes) -> None:
                handle(body)

            def on_half_close(self) -> None:
                handle(b"half-close")

        def stream(call: ServerStream) -> Stream:
            return Stream(call)

        methods: dict[bytes, UnaryMethod | StreamMethod] = {
            b"/test/Call": UnaryMethod(self._call),
            b"/test/Watch": StreamMethod(stream),
            b"/test/Renew": StreamMethod(stream, urgent=True),
        }
        self._server = GrpcServer(methods, clock=self._clock)

    def _handle(self, body: bytes) -> None:
        self.handled.append(body)
        self._clock.now += WIRE_SLICE_SECONDS / CALLS_PER_SLICE

    def _call(self, conn: Responder, stream_id: int, head: RequestHead, body: bytes) -> None:
        self._handle(body)
        if body == b"raise":
            raise ZeroDivisionError
        conn.respond(stream_id, body)

    async def connect(self, transport: Transport | None = None) -> asyncio.Protocol:
        connection = self._server.protocol()
        connection.connection_made(transport or Transport())
        connection.data_received(
            PREFACE + settings() + headers(RENEWALS, "/test/Renew") + headers(WATCH, "/test/Watch")
        )
        self._connections.append(cast(ServerConnection, connection))
        await asyncio.sleep(0)
        return connection

    @property
    def deferred_bytes(self) -> int:
        return sum(connection.deferred_bytes for connection in self._connections)

    async def finish(self) -> None:
        """Run the event loop until nothing is deferred."""
        for _ in range(10 * BURST):
            await asyncio.sleep(0)
            if not self.deferred_bytes:
                return
        raise AssertionError("requests stay deferred")


async def test_requests_within_a_slice_are_handled_as_they_are_read() -> None:
    server = Server()
    bodies = numbered(bytes(1000), CALLS_PER_SLICE - 1)
    (await server.connect()).data_received(calls(bodies))
    assert server.handled == bodies


@pytest.mark.parametrize("split", [False, True])
async def test_renewal_overtakes_a_burst_on_its_own_connection(split: bool) -> None:
    server = Server()
    reads, watches = numbered(b"read"), numbered(b"watch")
    burst = calls(reads, split=split) + b"".join(data(WATCH, body, split=split) for body in watches)
    (await server.connect()).data_received(burst + frame(DATA, 1, WATCH) + data(RENEWALS, b"renewal", split=split))
    assert server.handled[-1] == b"renewal"
    assert len(server.handled) < BURST / 5
    await server.finish()
    server.handled.remove(b"renewal")
    assert server.handled == [*reads, *watches, b"half-close"]


async def test_small_reads_of_many_connections_are_deferred_too() -> None:
    server = Server()
    connections = [await server.connect() for _ in range(5 * CALLS_PER_SLICE)]
    for connection in connections[:-1]:
        connection.data_received(calls([b"read"]))
    connections[-1].data_received(data(RENEWALS, b"renewal"))
    await server.finish()
    assert server.handled.index(b"renewal") <= CALLS_PER_SLICE + 1
    assert len(server.handled) == len(connections)


async def test_each_loop_iteration_handles_a_bounded_part_and_connections_take_turns() -> None:
    server = Server()
    first, second = await server.connect(), await server.connect()
    first.data_received(calls(numbered(b"first")))
    second.data_received(calls(numbered(b"second")))
    for name in (b"first", b"second", b"first"):
        server.handled.clear()
        await asyncio.sleep(0)
        assert [body.split()[0] for body in server.handled] == [name] * WIRE_DEFERRED_CALLS_PER_TURN
    await server.finish()


async def test_client_without_a_backlog_overtakes_and_one_with_a_backlog_keeps_its_order() -> None:
    server = Server()
    busy, other = await server.connect(), await server.connect()
    busy.data_received(calls(numbered(b"read")))
    await asyncio.sleep(0)
    busy.data_received(calls([b"late"], FIRST_CALL + 2 * BURST))
    other.data_received(calls([b"other"]))
    await server.finish()
    assert server.handled.index(b"other") < BURST / 2
    assert server.handled[-1] == b"late"


async def test_deferred_requests_of_a_reset_stream_or_a_lost_connection_are_dropped() -> None:
    server = Server()
    resetting, lost = await server.connect(), await server.connect()
    reads = numbered(b"read")
    resets = b"".join(frame(RST, 0, stream_id, (8).to_bytes(4)) for stream_id in (WATCH, FIRST_CALL + 2 * BURST))
    resetting.data_received(calls([*reads, b"cancelled"]) + data(WATCH, b"watch") + resets)
    lost.data_received(calls(numbered(b"lost")))
    lost.connection_lost(None)
    await server.finish()
    assert server.handled == reads


async def test_failing_deferred_handler_does_not_affect_later_requests(caplog: pytest.LogCaptureFixture) -> None:
    server = Server()
    bodies = [*numbered(b"read"), b"raise", b"last"]
    (await server.connect()).data_received(calls(bodies))
    await server.finish()
    assert server.handled == bodies
    assert caplog.messages == ["a handler failed"]


async def test_connection_is_not_read_while_it_has_too_many_deferred_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "WIRE_DEFERRED_BYTES_MAX", 100 * WIRE_DEFERRED_OVERHEAD_BYTES)
    server, transport = Server(), Transport()
    connection = await server.connect(transport)
    connection.data_received(calls(numbered(b"read")))
    connection.pause_writing()
    connection.resume_writing()
    assert transport.is_paused
    await server.finish()
    assert not transport.is_paused


async def test_draining_a_backlog_does_not_resume_reading_from_a_client_that_does_not_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server_module, "WIRE_DEFERRED_BYTES_MAX", 100 * WIRE_DEFERRED_OVERHEAD_BYTES)
    server, transport = Server(), Transport()
    connection = await server.connect(transport)
    connection.data_received(calls(numbered(b"read")))
    connection.pause_writing()
    await server.finish()
    assert transport.is_paused


async def test_deferred_requests_of_all_connections_stay_within_their_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    limit = 2 * BURST * WIRE_DEFERRED_OVERHEAD_BYTES
    monkeypatch.setattr(server_module, "WIRE_DEFERRED_TOTAL_BYTES_MAX", limit)
    server = Server()
    for connection in [await server.connect() for _ in range(5)]:
        connection.data_received(calls(numbered(b"read")))
        assert 0 < server.deferred_bytes <= limit
    await server.finish()
    assert len(server.handled) == 5 * BURST


@pytest.mark.parametrize("is_shared", [False, True])
async def test_headers_of_deferred_calls_count_unless_they_are_shared(is_shared: bool) -> None:
    server, count, size = Server(), 20, 200
    connection = cast(ServerConnection, await server.connect())
    for stream_id in range(FIRST_CALL, FIRST_CALL + 2 * count, 2):
        metadata = {"baggage": str(0 if is_shared else stream_id).zfill(size), "grpc-timeout": f"{stream_id}S"}
        connection.receive(headers(stream_id, "/test/Call", metadata) + data(stream_id, b"read", last=True), 0.0)
    assert (server.deferred_bytes < count * (WIRE_DEFERRED_OVERHEAD_BYTES + size)) is is_shared
    connection.run_deferred(count)
    assert (len(server.handled), server.deferred_bytes) == (count, 0)


async def test_one_read_of_compressed_calls_stays_within_the_peak_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    limit = 50_000
    monkeypatch.setattr(server_connection, "WIRE_DEFERRED_PEAK_BYTES_MAX", limit)
    server, bodies, burst = Server(), numbered(bytes(10_000), 5 * CALLS_PER_SLICE), b""
    for number, body in enumerate(bodies):
        stream_id, packed = FIRST_CALL + 2 * number, gzip.compress(body)
        burst += headers(stream_id, "/test/Call", {"grpc-encoding": "gzip"})
        burst += frame(DATA, 1, stream_id, b"\x01" + len(packed).to_bytes(4) + packed)
    (await server.connect()).data_received(burst)
    assert 0 < server.deferred_bytes <= limit
    await server.finish()
    assert server.handled == bodies


async def test_batches_shorter_than_half_a_slice_are_never_deferred() -> None:
    loop = asyncio.get_running_loop()
    scheduler: Scheduler = Scheduler(FakeClock(), 0, lambda: loop.call_soon(scheduler.run))
    batch_seconds = 0.4 * WIRE_SLICE_SECONDS
    for _ in range(10):
        assert scheduler.seconds_left > batch_seconds
        scheduler.charge(batch_seconds)
        await asyncio.sleep(0)
