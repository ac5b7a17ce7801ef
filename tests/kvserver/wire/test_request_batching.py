"""Small requests of several connections that are there at the same moment: read, handled and answered in three goes."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest
from hpack import Encoder

from kvserver.limits import WIRE_GATHERED_BYTES_MAX
from kvserver.wire.server import GrpcServer, RequestHead, Responder, UnaryMethod
from tests.kvserver.wire.raw import DATA, HEADERS, PREFACE, FakeClock, frame, message, settings

pytestmark = pytest.mark.asyncio

_HEAD = Encoder().encode(
    [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/test/Echo"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ]
)


def request(stream_id: int, body: bytes) -> bytes:
    return frame(HEADERS, 4, stream_id, _HEAD) + frame(DATA, 1, stream_id, message(body))


class Clients:
    """Connections whose transports note what is written, beside what the handler gets."""

    def __init__(self, count: int) -> None:
        self.events: list[str] = []
        self.server = GrpcServer({b"/test/Echo": UnaryMethod(self._echo)}, clock=FakeClock())
        self.connections = [self.server.protocol() for _ in range(count)]
        for number, connection in enumerate(self.connections):
            connection.connection_made(_Transport(self.events, f"answer {number}"))
            connection.data_received(PREFACE + settings())

    def _echo(self, conn: Responder, stream_id: int, head: RequestHead, body: bytes) -> None:
        self.events.append(body[:9].decode())
        conn.respond(stream_id, body)

    async def greeted(self) -> None:
        """Wait until all have greeted each other."""
        await asyncio.sleep(0)
        self.events.clear()


class _Transport(asyncio.Transport):
    def __init__(self, events: list[str], name: str) -> None:
        super().__init__()
        self._events = events
        self._name = name

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._events.append(self._name)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return False

    def abort(self) -> None:
        self._events.append(f"no {self._name}")


async def test_grpc_server_handles_simultaneous_requests_of_all_clients_before_writing_any_response() -> None:
    clients = Clients(3)
    await clients.greeted()
    for number, connection in enumerate(clients.connections):
        connection.data_received(request(1, b"request %d" % number))
    assert not clients.events
    await asyncio.sleep(0)
    assert clients.events == [f"{what} {number}" for what in ("request", "answer") for number in range(3)]


async def test_grpc_server_answers_its_only_active_client_immediately_without_batching() -> None:
    clients = Clients(2)
    await clients.greeted()
    clients.connections[0].data_received(request(1, b"request 0"))
    await asyncio.sleep(0)
    clients.events.clear()
    clients.connections[0].data_received(request(3, b"request 0"))
    assert clients.events == ["request 0", "answer 0"]


async def test_grpc_server_keeps_a_clients_request_order_when_a_large_one_follows_a_batched_one() -> None:
    clients = Clients(2)
    await clients.greeted()
    large = bytes(WIRE_GATHERED_BYTES_MAX)
    clients.connections[0].data_received(request(1, b"request 1"))
    clients.connections[0].data_received(request(3, b"request 3" + large))
    clients.connections[1].data_received(request(1, b"request 5" + large))
    await asyncio.sleep(0)
    assert clients.events == ["request 5", "answer 1", "request 1", "request 3", "answer 0"]


async def test_grpc_server_answers_a_request_queued_for_batching_as_soon_as_the_client_sends_eof() -> None:
    clients = Clients(2)
    await clients.greeted()
    clients.connections[0].data_received(request(1, b"request 0"))
    assert not clients.events
    clients.connections[0].eof_received()
    assert clients.events == ["request 0", "answer 0"]


async def test_aborted_grpc_server_does_not_handle_a_request_queued_for_batching() -> None:
    clients = Clients(2)
    await clients.greeted()
    clients.connections[0].data_received(request(1, b"request 0"))
    clients.server.abort("the server has stopped")
    await asyncio.sleep(0)
    assert clients.events == ["no answer 0", "no answer 1"]


async def test_exception_in_one_grpc_connection_does_not_block_batched_requests_of_the_others() -> None:
    clients = Clients(3)
    await clients.greeted()

    class Broken(type(clients.connections[1])):  # type: ignore[misc]
        __slots__ = ()

        def receive(self, data: bytes) -> None:
            raise ZeroDivisionError

    clients.connections[1].__class__ = cast("type", Broken)
    for number, connection in enumerate(clients.connections):
        connection.data_received(request(1, b"request %d" % number))
    await asyncio.sleep(0)
    assert clients.events == ["request 0", "no answer 1", "request 2", "answer 0", "answer 2"]


@pytest.mark.parametrize("waiting", [0, 1])
async def test_uploader_is_read_once_per_iteration_while_requests_wait_and_the_time_is_up(
    waiting: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = Clients(1)
    await clients.greeted()
    calls: list[str] = []
    monkeypatch.setattr(_Transport, "pause_reading", lambda self: calls.append("pause"))
    monkeypatch.setattr(_Transport, "resume_reading", lambda self: calls.append("resume"))
    clients.server.requests.waiting = waiting
    clients.server._scheduler.seconds_left = 0
    clients.connections[0].data_received(request(1, b"x" * 2 * WIRE_GATHERED_BYTES_MAX))
    assert calls == ["pause"] * waiting
    await asyncio.sleep(0)
    assert calls == ["pause", "resume"] * waiting
