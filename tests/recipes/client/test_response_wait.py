"""The wait for the response to an interrupted write, on a socket whose other end the test writes to."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from kvserver.wire.frames import DATA, HEAD, HEADERS
from recipes.client.transport import direct_connection
from recipes.client.transport.direct_connection import RECEIVE_BYTES, ResponseWait, WriteRecord
from tests.support.clock import NEVER, Clock
from tests.support.platforms import needs_fork

# Direct connections need poll(), which the platforms without fork() also lack.
pytestmark = [pytest.mark.asyncio, needs_fork]

STREAM = 7


def frame(kind: int, stream_id: int, payload: bytes = b"") -> bytes:
    return HEAD.pack(len(payload) * 256 + kind, 0, stream_id) + payload


RESPONSE = frame(HEADERS, STREAM)
OTHER_FRAMES = frame(HEADERS, STREAM - 2, b"x") + frame(DATA, STREAM, RESPONSE)


@pytest.fixture
def sockets() -> Iterator[tuple[socket.socket, socket.socket]]:
    client, server = socket.socketpair()
    with client, server:
        client.setblocking(False)
        yield client, server


def wait_on(client: socket.socket, *received: bytes, timeout: float = NEVER) -> ResponseWait:
    record = WriteRecord()
    record.received += map(bytearray, received)
    return ResponseWait(client, STREAM, record, timeout)


async def test_only_the_headers_of_the_writes_stream_end_the_wait_wherever_the_interrupt_came() -> None:
    data = OTHER_FRAMES + RESPONSE
    for cut in range(len(data)):
        client, server = socket.socketpair()
        with client, server:
            client.setblocking(False)
            wait = wait_on(client, data[:cut])
            assert not wait.ended.done()
            server.sendall(data[cut:])
            await wait.ended
            assert client.fileno() < 0


@pytest.mark.parametrize("is_closed", [False, True])
async def test_response_that_the_thread_has_already_read_ends_the_wait(sockets, is_closed: bool) -> None:
    client, _ = sockets
    if is_closed:
        client.close()
    assert wait_on(client, OTHER_FRAMES, RESPONSE).ended.done()


async def test_buffer_of_a_read_that_never_happened_is_skipped(sockets) -> None:
    client, server = sockets
    wait = wait_on(client, OTHER_FRAMES, bytes(RECEIVE_BYTES))
    server.sendall(RESPONSE)
    await wait.ended


@pytest.mark.parametrize("responds", [False, True])
async def test_closed_connection_without_a_response_is_waited_out(sockets, responds: bool, monkeypatch) -> None:
    client, server = sockets
    clock = Clock()
    clock.control(monkeypatch, direct_connection)
    wait = wait_on(client, timeout=60)
    server.sendall(RESPONSE if responds else OTHER_FRAMES)
    server.close()
    while client.fileno() >= 0:  # noqa: ASYNC110, a socket signals its closing to no event
        await asyncio.sleep(0)
    assert (wait.ended.done(), clock.pending) == (responds, not responds)
    clock.advance(61)
    await wait.ended


@pytest.mark.parametrize(
    ("error", "is_closed"),
    [(BlockingIOError(), False), (ssl.SSLWantReadError(), False), (ConnectionResetError(), True)],
)
async def test_only_a_broken_connection_is_closed_after_a_failed_read(sockets, error, is_closed: bool) -> None:
    client, server = sockets
    wait = wait_on(Mock(wraps=client, recv=Mock(side_effect=[error, RESPONSE])))
    server.sendall(b"readable")
    while client.fileno() >= 0:  # noqa: ASYNC110, a socket signals its closing to no event
        await asyncio.sleep(0)
    assert wait.ended.done() is not is_closed
