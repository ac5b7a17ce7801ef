"""A listener's TLS handshakes. Each runs in its own task with a deadline, so none blocks another connection.

An accepted socket is handed over encrypted, together with its protocol, which is negotiated by ALPN or else detected
from the first decrypted bytes. A plaintext client gets an HTTP error that says to use TLS.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Coroutine

from kvserver import limits
from kvserver.security.credentials import CertificateRejectedError, Credentials
from kvserver.security.handshake_errors import describe_handshake_error
from kvserver.security.secure_socket import SecureSocket
from kvserver.system.host_port import peer_host
from kvserver.web.protocols import (
    ENCRYPTED_PORT,
    MUTUAL_TLS_PORT,
    PEEK_BYTES,
    Protocol,
    detect_protocol,
    wrong_protocol_response,
)

log = logging.getLogger(__name__)

HandOver = Callable[[str, SecureSocket, str, bytes], None]
"""Receives the protocol, the connection, the peer's address and the peeked plaintext."""

OnReject = Callable[[str, str, bytes], None]
"""Receives the peer's address, the reason for rejecting it, and its first bytes."""


def spawn_for_socket(sock: socket.socket, work: Coroutine[None, None, None], tasks: set[asyncio.Task[None]]) -> None:
    """Run a connection's coroutine in a task, tracked in ``tasks`` until it finishes.

    The coroutine closes the socket. A task cancelled before it starts never runs the coroutine, so the socket is closed
    here on cancellation.
    """

    def ended(task: asyncio.Task[None]) -> None:
        tasks.discard(task)
        if task.cancelled():
            sock.close()

    task = asyncio.get_running_loop().create_task(work)
    tasks.add(task)
    task.add_done_callback(ended)


class TlsAcceptor:
    """Performs the TLS handshake on accepted connections.

    Args:
        credentials: the certificates and verification rules.
        hand_over: called with each established connection.
        refuse: called for each rejected connection.
    """

    def __init__(self, credentials: Credentials, hand_over: HandOver, refuse: OnReject) -> None:
        self._credentials = credentials
        self._hand_over = hand_over
        self._on_reject = refuse
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        """Return the number of handshakes in progress."""
        return len(self._tasks)

    def begin(self, sock: socket.socket, peer: str) -> None:
        """Start the handshake on a newly accepted connection."""
        spawn_for_socket(sock, self._secure(sock, peer), self._tasks)

    def close(self) -> None:
        """Cancel the handshakes in progress."""
        for task in self._tasks:
            task.cancel()

    async def _secure(self, sock: socket.socket, peer: str) -> None:
        first = b""
        try:
            secure = self._credentials.accept(sock)
        except OSError as error:
            sock.close()
            self._on_reject(peer, f"failed before its TLS handshake: {error}", first)
            return
        try:
            async with asyncio.timeout(limits.TLS_HANDSHAKE_SECONDS):
                received = await secure.receive()
            if not received:
                log.debug("connection of %s closed before its first byte", peer)
                secure.close()
                return
            if detect_protocol(received) != Protocol.TLS:
                self._on_reject(peer, f"does not speak TLS, but {ENCRYPTED_PORT}", received[:PEEK_BYTES])
                plain, _, _ = secure.release()
                settings = self._credentials.settings
                requires_client_certificate = settings.trusted_ca_file and not settings.flags
                advice = MUTUAL_TLS_PORT if requires_client_certificate else ENCRYPTED_PORT
                await linger_close(plain, wrong_protocol_response(advice))
                return
            await secure.handshake(limits.TLS_HANDSHAKE_SECONDS, received)
            async with asyncio.timeout(limits.TLS_HANDSHAKE_SECONDS):
                await self._credentials.check(secure, peer_host(peer))
                protocol, first = await _protocol_of(secure)
        except (CertificateRejectedError, OSError) as error:
            reason = (
                f"failed in its TLS handshake: {describe_handshake_error(error)}"
                if isinstance(error, OSError)
                else str(error)
            )
            if isinstance(error, TimeoutError):
                reason = "did not complete its TLS handshake in time"
            self._on_reject(peer, reason, first)
            await linger_close(secure)
        except BaseException:
            secure.close()
            raise
        else:
            self._hand_over(protocol, secure, peer, first)


async def _protocol_of(sock: SecureSocket) -> tuple[str, bytes]:
    """Return a connection's protocol and the bytes that identified it, which stay unread."""
    agreed = sock.machine.protocol
    if agreed is not None:
        return (Protocol.GRPC if agreed == "h2" else Protocol.HTTP), b""
    first = b""
    while True:
        try:
            data = sock.recv()
        except BlockingIOError:
            await sock.wait_readable()
            continue
        if not data:
            raise ConnectionResetError("closed after the handshake")
        first += data
        protocol = detect_protocol(first)
        if protocol is not None:
            sock.unread(first)
            return protocol, first[:PEEK_BYTES]


async def linger_close(sock: socket.socket, response: bytes = b"") -> None:
    """Close a connection after draining its input: unread bytes would cause a reset and lose the response."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(limits.REJECT_LINGER_SECONDS):
            if response:
                await loop.sock_sendall(sock, response)
            if isinstance(sock, SecureSocket):
                sock.finish()
            sock.shutdown(socket.SHUT_WR)
            while await loop.sock_recv(sock, 65_536):
                pass
    except OSError:
        # The peer is gone or not reading, so just close the socket.
        pass
    finally:
        sock.close()
