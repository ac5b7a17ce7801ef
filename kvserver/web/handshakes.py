"""The TLS handshakes of one listener: each a task with a deadline, so that none holds up another connection.

A connection comes in as it was accepted, and is handed over encrypted, with the protocol that it speaks: the one agreed
on in the handshake (ALPN), or else what the first decrypted bytes announce. Who does not speak TLS is told to in HTTP.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Coroutine

from kvserver import limits
from kvserver.security.credentials import CertificateRefusedError, Credentials
from kvserver.security.handshake_errors import meaning_of
from kvserver.security.secure_socket import SecureSocket
from kvserver.web.protocols import ENCRYPTED_PORT, PEEK_BYTES, Protocol, explanation, recognise

log = logging.getLogger(__name__)

HandOver = Callable[[str, SecureSocket, str, bytes], None]
"""Takes the protocol, the connection, the peer's name and the first decrypted bytes that were looked at."""

Refuse = Callable[[str, str, bytes], None]
"""Is told the peer's name, why it was refused, and its first bytes."""


def attend(sock: socket.socket, work: Coroutine[None, None, None], tasks: set[asyncio.Task[None]]) -> None:
    """Do some work for a connection in a task that stands in ``tasks`` until its end.

    The work closes the connection. If the task is cancelled before it begins, nothing of the work runs, so the
    connection is closed here.
    """

    def ended(task: asyncio.Task[None]) -> None:
        tasks.discard(task)
        if task.cancelled():
            sock.close()

    task = asyncio.get_running_loop().create_task(work)
    tasks.add(task)
    task.add_done_callback(ended)


class Handshakes:
    """Makes accepted connections secure ones.

    Args:
        credentials: what is shown and demanded.
        hand_over: gets the connections.
        refuse: hears of those that fail.
    """

    def __init__(self, credentials: Credentials, hand_over: HandOver, refuse: Refuse) -> None:
        self._credentials = credentials
        self._hand_over = hand_over
        self._refuse = refuse
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        """Return how many are under way."""
        return len(self._tasks)

    def begin(self, sock: socket.socket, peer: str) -> None:
        """Take a connection that was just accepted."""
        attend(sock, self._secure(sock, peer), self._tasks)

    def close(self) -> None:
        """Give up those that are under way."""
        for task in self._tasks:
            task.cancel()

    async def _secure(self, sock: socket.socket, peer: str) -> None:
        first = b""
        try:
            secure = self._credentials.accept(sock)
        except OSError as error:
            sock.close()
            self._refuse(peer, f"failed before its TLS handshake: {error}", first)
            return
        try:
            async with asyncio.timeout(limits.TLS_HANDSHAKE_SECONDS):
                received = await secure.receive()
            if not received:
                log.debug("connection of %s closed before its first byte", peer)
                secure.close()
                return
            if recognise(received) != Protocol.TLS:
                self._refuse(peer, f"does not speak TLS, but {ENCRYPTED_PORT}", received[:PEEK_BYTES])
                plain, _, _ = secure.release()
                await dismiss(plain, explanation(ENCRYPTED_PORT))
                return
            await secure.shake_hands(limits.TLS_HANDSHAKE_SECONDS, received)
            async with asyncio.timeout(limits.TLS_HANDSHAKE_SECONDS):
                await self._credentials.check(secure, _address_in(peer))
                protocol, first = await _protocol_of(secure)
        except (CertificateRefusedError, OSError) as error:
            reason = f"failed in its TLS handshake: {meaning_of(error)}" if isinstance(error, OSError) else str(error)
            if isinstance(error, TimeoutError):
                reason = "did not complete its TLS handshake in time"
            self._refuse(peer, reason, first)
            await dismiss(secure)
        except BaseException:
            secure.close()
            raise
        else:
            self._hand_over(protocol, secure, peer, first)


async def _protocol_of(sock: SecureSocket) -> tuple[str, bytes]:
    """Return the protocol that a connection speaks, and the bytes that told it; they are left to be read."""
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
        protocol = recognise(first)
        if protocol is not None:
            sock.unread(first)
            return protocol, first[:PEEK_BYTES]


def _address_in(peer: str) -> str:
    """Return the IP address in a peer's name; empty on a unix socket.

    >>> _address_in("[::1]:5"), _address_in("unix")
    ('::1', '')
    """
    return peer.rpartition(":")[0].strip("[]")


async def dismiss(sock: socket.socket, farewell: bytes = b"") -> None:
    """Close a connection so that the peer can read what was sent to it: bytes that nobody took would reset it."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(limits.DISMISSAL_SECONDS):
            if farewell:
                await loop.sock_sendall(sock, farewell)
            if isinstance(sock, SecureSocket):
                sock.finish()
            sock.shutdown(socket.SHUT_WR)
            while await loop.sock_recv(sock, 65_536):
                pass
    except OSError:
        pass  # it has gone, or does not read on
    finally:
        sock.close()
