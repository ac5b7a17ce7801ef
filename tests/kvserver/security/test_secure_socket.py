"""An encrypted connection behaves like a plain socket that does not block."""

from __future__ import annotations

import asyncio
import os
import socket
from random import Random

import pytest

from kvserver.security.credentials import Credentials
from kvserver.security.secure_socket import SecureSocket
from kvserver.security.settings import TlsSettings
from tests.support.certificates import TestAuthority


@pytest.fixture(scope="module")
def credentials(authority: TestAuthority) -> Credentials:
    pair = authority.server()
    settings = TlsSettings(cert_file=str(pair.cert), key_file=str(pair.key), trusted_ca_file=str(authority.file))
    return Credentials(settings, connects=True)


async def connected(credentials: Credentials, buffer_bytes: int = 0) -> tuple[SecureSocket, SecureSocket]:
    """Return both ends of a connection after the handshake."""
    one, other = socket.socketpair()
    if buffer_bytes:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, buffer_bytes)
    server, client = credentials.accept(one), credentials.connect(other, "localhost")
    await asyncio.gather(server.handshake(60), client.handshake(60))
    return server, client


@pytest.mark.asyncio
@pytest.mark.parametrize("seed", range(10))
async def test_secure_socket_delivers_data_intact_despite_partial_writes(seed: int, credentials: Credentials) -> None:
    rng = Random(seed)
    server, client = await connected(credentials, buffer_bytes=rng.choice((4096, 50_000)))
    data = os.urandom(rng.randrange(1, 1_000_000))
    received, sent, refused = b"", 0, 0
    while len(received) < len(data):
        if sent < len(data):
            try:
                sent += server.send(data[sent : sent + rng.randrange(1, 300_000)] if not refused else data[sent:])
                refused = 0
            except BlockingIOError:
                # After a blocked send, the next send must start with the same bytes, but may include more.
                refused += 1
        if rng.random() < 0.7:
            try:
                received += client.recv()
            except BlockingIOError:
                assert sent < len(data) or refused, "the descriptor would have told of nothing"
    assert received == data
    server.close()
    assert client.recv() == b""
    client.close()


@pytest.mark.asyncio
async def test_server_does_no_key_exchange_for_a_client_that_has_left(credentials: Credentials) -> None:
    one, other = socket.socketpair()
    with credentials.accept(one) as server, credentials.connect(other, "localhost") as client:
        client.machine.handshake()
        socket.socket.sendall(client, client.machine.output())
        client.shutdown(socket.SHUT_WR)
        with pytest.raises(ConnectionResetError, match="closed during the TLS handshake"):
            await server.handshake(60, await server.receive())
        with pytest.raises(BlockingIOError):
            socket.socket.recv(client, 1)


@pytest.mark.asyncio
async def test_secure_socket_dup_keeps_the_connection_after_the_original_closes(credentials: Credentials) -> None:
    server, client = await connected(credentials)
    client.send(b"before")
    taken = server.dup()
    server.close()
    assert taken.recv() == b"before"
    taken.send(b"after")
    assert client.recv() == b"after"
    taken.close()
    assert client.recv() == b""
    client.close()


@pytest.mark.asyncio
async def test_tls_socket_after_shutdown_rejects_sends_and_discards_incoming_data(credentials: Credentials) -> None:
    server, client = await connected(credentials)
    server.finish()
    with pytest.raises(BrokenPipeError):
        server.send(b"late")
    client.send(b"still speaking")
    with pytest.raises(BlockingIOError):
        server.recv()
    assert client.recv() == b""
    client.close()
    with pytest.raises(BlockingIOError):
        # This call reads and discards the client's TLS close notification.
        server.recv()
    assert server.recv() == b""
    server.close()
