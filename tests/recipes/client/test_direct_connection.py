"""What a direct connection reads and records, on a socket whose other end the test writes to."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import pytest_asyncio

from kvserver.wire.frames import HEAD, PING, SETTINGS
from kvserver.wire.limits import WireLimits
from recipes.client.transport import direct_connection
from recipes.client.transport.direct_connection import _Address, _DirectConnection
from tests.support.platforms import needs_fork

# Direct connections need poll(), which the platforms without fork() also lack.
pytestmark = [pytest.mark.asyncio, needs_fork]

GREETING = HEAD.pack(SETTINGS, 0, 0)
PING_FRAME = HEAD.pack(8 * 256 + PING, 0, 0) + bytes(8)


@pytest_asyncio.fixture
async def ends(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[_DirectConnection, socket.socket]]:
    monkeypatch.setattr(direct_connection, "WAIT_SECONDS", 60)
    options = SimpleNamespace(loop=asyncio.get_running_loop(), authority="server", scheme="http", limits=WireLimits())
    options.keepalive_seconds = options.keepalive_timeout_seconds = None
    client, server = socket.socketpair()
    with client, server:
        client.setblocking(False)
        server.sendall(GREETING)
        yield _DirectConnection(_Address(SimpleNamespace(options=options), 0, None, None, None, lambda: client)), server


async def test_connection_is_usable_only_between_frames_and_records_exactly_what_arrived(ends) -> None:
    direct, server = ends
    assert (direct.greeted, direct.is_usable(), direct.wire.record.is_sent) == (True, True, True)
    server.sendall(PING_FRAME[:5])
    assert not direct.is_usable()
    server.sendall(PING_FRAME[5:])
    assert direct.is_usable()
    assert b"".join(direct.wire.record.received) == GREETING + PING_FRAME


async def test_connection_that_the_server_has_ended_is_closed_and_records_no_padding(ends) -> None:
    direct, server = ends
    server.shutdown(socket.SHUT_WR)
    assert (direct.is_usable(), direct.wire.is_closing()) == (False, True)
    assert b"".join(direct.wire.record.received) == GREETING


async def test_connection_is_closed_if_the_server_does_not_read(ends) -> None:
    direct, _ = ends
    direct.wire.write(bytes(1 << 24))
    assert (direct.closed, direct.wire.is_closing()) == (True, True)


async def test_thread_polls_for_a_response_no_longer_than_its_limit(ends, monkeypatch: pytest.MonkeyPatch) -> None:
    direct, _ = ends
    poll = Mock(return_value=[])
    monkeypatch.setattr(direct, "_poller", Mock(poll=poll))
    monkeypatch.setattr(direct_connection, "now", Mock(side_effect=[100, 110]))
    direct.send_and_wait(asyncio.Future())
    poll.assert_called_once_with(50_000)
