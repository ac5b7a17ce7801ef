"""The timeout of a dial starts again when its TLS handshake is complete."""

from __future__ import annotations

import asyncio
import socket
import ssl
import weakref
from contextlib import nullcontext, suppress
from unittest.mock import Mock

import pytest

from kvserver.wire.client import GrpcConnection, GrpcError
from kvserver.wire.frames import settings
from kvserver.wire.limits import WireLimits
from tests.support.certificates import TestAuthority

TIMEOUT = 50


@pytest.mark.parametrize(("preface_after", "connects"), [(0.6 * TIMEOUT, True), (1.1 * TIMEOUT, False)])
@pytest.mark.asyncio
async def test_server_that_completes_a_late_handshake_gets_a_whole_timeout_for_its_preface(
    tmp_path, monkeypatch, preface_after, connects
):
    authority = TestAuthority(tmp_path)
    pair = authority.server()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    loop = asyncio.get_running_loop()
    real_time = loop.time
    skipped = 0.0
    monkeypatch.setattr(loop, "time", lambda: real_time() + skipped)

    def serve(listening: socket.socket) -> None:
        nonlocal skipped
        accepted, _ = listening.accept()
        skipped += 0.6 * TIMEOUT
        with context.wrap_socket(accepted, server_side=True) as secured, suppress(ConnectionError, ssl.SSLEOFError):
            secured.recv(4096)
            skipped += preface_after
            secured.sendall(settings(()))
            while secured.recv(4096):
                pass

    with socket.create_server(("127.0.0.1", 0)) as listening:
        serving = loop.run_in_executor(None, serve, listening)
        with nullcontext() if connects else pytest.raises(GrpcError, match="timed out"):
            address = listening.getsockname()
            connection = await GrpcConnection.connect(*address, ssl=authority.context(), timeout_seconds=TIMEOUT)
            assert not connection.closed
            connection.abort()
        await serving


@pytest.mark.asyncio
async def test_connection_does_not_keep_the_callback_of_its_dial():
    def on_secured():
        """Stands for the closure that refers to the dial's timeout, and through it to its task."""

    loop = asyncio.get_running_loop()
    connection = GrpcConnection(loop, loop.create_future(), "host", "https", WireLimits(), None, 1, on_secured)
    callback = weakref.ref(on_secured)
    del on_secured
    connection.connection_made(Mock())
    assert callback() is None
