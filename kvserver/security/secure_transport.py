"""A TLS layer between an asyncio transport and its protocol: the fast path for gRPC connections.

The event loop's own TLS costs twice the CPU time per call, because it ends each read with an exception and copies more.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import weakref
from typing import Any, cast

from kvserver.security.tls_connection import TlsConnection

log = logging.getLogger(__name__)


class SecureTransport(asyncio.Transport, asyncio.Protocol):
    """A TLS transport that wraps a plain transport, and acts as its protocol. Hot path: benchmark "range, TLS".

    Args:
        machine: the connection's TLS state, after the handshake.
        protocol: the application protocol.
        received: plaintext that was already decrypted.
    """

    def __init__(self, machine: TlsConnection, protocol: asyncio.Protocol, received: bytes = b"") -> None:
        super().__init__()
        self._machine = machine
        self._decrypt = machine.decrypt
        self._encrypt = machine.encrypt
        self._protocol = protocol
        self._received = received
        self._is_aborted = False
        self._is_finished = False
        machine.abort = weakref.WeakMethod(self.abort)

    # -- protocol of the plain transport --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Connect the protocol."""
        self._plain = cast(asyncio.Transport, transport)
        self._protocol.connection_made(self)
        if self._is_aborted:
            self._plain.abort()
        elif self._received:
            self._protocol.data_received(self._received)

    def data_received(self, data: bytes) -> None:
        """Decrypt the data and pass it to the protocol."""
        # Ignore data that arrives after this side has sent its TLS close_notify.
        if self._is_finished:
            return
        try:
            data = self._decrypt(data)
        except ssl.SSLError as error:
            log.info("closing a connection after an invalid or corrupted TLS record: %s", error)
            self._plain.abort()
            return
        if data:
            self._protocol.data_received(data)
        if self._machine.is_ended and not self._protocol.eof_received():
            self.close()

    def eof_received(self) -> bool | None:
        """Forward EOF to the protocol."""
        return self._protocol.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        """Notify the protocol that the connection is closed."""
        self._protocol.connection_lost(error)

    def pause_writing(self) -> None:
        """Ask the protocol to pause writing."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Ask the protocol to resume writing."""
        self._protocol.resume_writing()

    # -- transport of the protocol --------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send."""
        self._plain.write(self._encrypt(data))

    def can_write_eof(self) -> bool:
        """Return True: TLS supports half-close."""
        return True

    def write_eof(self) -> None:
        """Send close_notify and close the write side."""
        self._send_close_notify()
        self._plain.write_eof()

    def close(self) -> None:
        """Flush buffered data, then close the connection."""
        if not self._plain.is_closing():
            self._send_close_notify()
            self._plain.close()

    def _send_close_notify(self) -> None:
        if not self._is_finished:
            self._is_finished = True
            self._plain.write(self._machine.close_notify())
            self._encrypt = _discard

    def abort(self) -> None:
        """Abort the connection immediately, or as soon as it is established."""
        self._is_aborted = True
        if hasattr(self, "_plain"):
            self._plain.abort()

    def is_closing(self) -> bool:
        """Return whether the transport is closing or closed."""
        return self._plain.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return transport information; ``common_name`` comes from the peer's verified certificate."""
        if name == "common_name":
            return self._machine.common_name
        return self._plain.get_extra_info(name, default)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the high and low water marks for write flow control."""
        self._plain.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        """Return the size of the write buffer in bytes."""
        return self._plain.get_write_buffer_size()

    def is_reading(self) -> bool:
        """Return whether the transport is receiving."""
        return self._plain.is_reading()

    def pause_reading(self) -> None:
        """Pause reading; incoming data stays in the kernel's buffer."""
        self._plain.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading."""
        self._plain.resume_reading()


def _discard(data: object) -> bytes:
    """Discard data written after close_notify."""
    return b""
