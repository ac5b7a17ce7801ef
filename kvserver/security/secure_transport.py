"""TLS between an asyncio transport and the protocol that uses it: the fast way for connections of gRPC.

The loop's own TLS costs twice as much processor time for each call: it ends each read with an exception, and copies
more.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import weakref
from typing import Any, cast

from kvserver.security.tls_connection import TlsMachine

log = logging.getLogger(__name__)


class SecureTransport(asyncio.Transport, asyncio.Protocol):
    """A transport for one protocol, and itself the protocol of a plain transport. Hot: "range, TLS" of ``make bench``.

    Args:
        machine: the connection's TLS, after its handshake.
        protocol: what is connected.
        received: what was decrypted already.
    """

    def __init__(self, machine: TlsMachine, protocol: asyncio.Protocol, received: bytes = b"") -> None:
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
        """Decrypt."""
        if self._is_finished:
            return  # nobody waits for it any more
        try:
            data = self._decrypt(data)
        except ssl.SSLError as error:
            log.info("a connection ends, since what came is no TLS or was changed on its way: %s", error)
            self._plain.abort()
            return
        if data:
            self._protocol.data_received(data)
        if self._machine.is_ended and not self._protocol.eof_received():
            self.close()

    def eof_received(self) -> bool | None:
        """Tell that the peer sends nothing more."""
        return self._protocol.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        """Tell that the connection ended."""
        self._protocol.connection_lost(error)

    def pause_writing(self) -> None:
        """Tell that the peer does not read."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Tell that the peer reads again."""
        self._protocol.resume_writing()

    # -- transport of the protocol --------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send."""
        self._plain.write(self._encrypt(data))

    def can_write_eof(self) -> bool:
        """Whether the connection can end in one direction; TLS knows that."""
        return True

    def write_eof(self) -> None:
        """End what is sent."""
        self._say_farewell()
        self._plain.write_eof()

    def close(self) -> None:
        """Send what is queued, then end the connection."""
        if not self._plain.is_closing():
            self._say_farewell()
            self._plain.close()

    def _say_farewell(self) -> None:
        if not self._is_finished:
            self._is_finished = True
            self._plain.write(self._machine.farewell())
            self._encrypt = _nothing

    def abort(self) -> None:
        """End the connection immediately, or as soon as it is made."""
        self._is_aborted = True
        if hasattr(self, "_plain"):
            self._plain.abort()

    def is_closing(self) -> bool:
        """Whether the end has begun."""
        return self._plain.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return what is known of the connection; ``common_name`` is that of the peer's verified certificate."""
        if name == "common_name":
            return self._machine.common_name
        return self._plain.get_extra_info(name, default)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set how much may wait to be sent before the protocol is told to pause."""
        self._plain.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        """Return how many bytes wait to be sent."""
        return self._plain.get_write_buffer_size()

    def is_reading(self) -> bool:
        """Whether the protocol gets what comes."""
        return self._plain.is_reading()

    def pause_reading(self) -> None:
        """Leave what comes in the kernel's buffer."""
        self._plain.pause_reading()

    def resume_reading(self) -> None:
        """Read on."""
        self._plain.resume_reading()


def _nothing(data: object) -> bytes:
    """Return what is sent for data that comes after the farewell."""
    return b""
