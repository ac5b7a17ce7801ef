"""A sans-I/O TLS connection: converts between ciphertext and plaintext.

    machine = TlsConnection(context, server_side=True)
    while not machine.handshake(received):
        send(machine.output())
    send(machine.output())
    plain = machine.decrypt(received)
    send(machine.encrypt(response))

States: *handshaking* -> *open* -> *ended* by the peer's close_notify. Sockets and waiting belong in the I/O shells,
:class:`~kvserver.security.secure_socket.SecureSocket` and :class:`~kvserver.security.secure_transport.SecureTransport`.
"""

from __future__ import annotations

import ssl
import weakref
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

RECORD_BYTES_MAX = 16_384
"""The maximum plaintext size of one TLS record."""


class TlsConnection:
    """Encrypts and decrypts one connection. Hot path: every encrypted byte passes through it.

    Args:
        context: the certificates, CAs and restrictions.
        server_side: whether the peer opened the connection.
        server_name: the name or address that the server's certificate must match; client side only.

    Attributes:
        common_name: the user in the peer's certificate, once verified and allowed; otherwise empty.
        is_ended: whether the peer has sent close_notify.
        abort: the method that aborts the connection, set by the shell that currently owns it.
    """

    __slots__ = (
        "__weakref__",
        "_has_partial_record",
        "_incoming",
        "_outgoing",
        "_read",
        "_tls",
        "_write",
        "abort",
        "common_name",
        "is_ended",
    )

    def __init__(self, context: ssl.SSLContext, *, server_side: bool, server_name: str | None = None) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side, server_name)
        # Call the C object directly, because bypassing its Python wrapper saves two calls per request.
        session = getattr(self._tls, "_sslobj", self._tls)
        self._read = session.read
        self._write = session.write
        self._has_partial_record = True
        """Whether a partial record may be buffered."""
        self.common_name = ""
        self.is_ended = False
        self.abort: weakref.WeakMethod[Callable[[], None]] | None = None

    # -- handshake ------------------------------------------------------------------------------------------------

    def handshake(self, received: bytes = b"") -> bool:
        """Advance the handshake and return whether it is complete. Send :meth:`output` in either case.

        Raises:
            ssl.SSLError: negotiation failed; the pending output holds the alert for the peer.
        """
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    @property
    def protocol(self) -> str | None:
        """The negotiated application protocol (ALPN)."""
        return self._tls.selected_alpn_protocol()

    @property
    def certificate(self) -> Mapping[str, Any]:
        """The peer's verified certificate in the format of ``ssl.SSLSocket.getpeercert``; empty if it has none."""
        return self._tls.getpeercert() or {}

    @property
    def is_resumable(self) -> bool:
        """Whether this is the server side of a TLS 1.2 session; with TLS 1.3 the server issues no tickets."""
        return self._tls.server_side and self._tls.version() == "TLSv1.2"

    @property
    def is_resumed(self) -> bool:
        """Whether the handshake resumed a session, in which case OpenSSL verified nothing and has no chain."""
        return bool(self._tls.session_reused)

    def chain(self, *, verified: bool) -> list[Mapping[str, Any]]:
        """Return the verified chain up to the trusted CA, or the chain as sent, formatted like :attr:`certificate`."""
        return [one.get_info() for one in self._peer_chain(verified=verified)]

    def certificates(self) -> list[bytes]:
        """Return the certificates that the peer sent as DER, leaf first."""
        return [ssl.PEM_cert_to_DER_cert(one.public_bytes()) for one in self._peer_chain(verified=False)]

    def _peer_chain(self, *, verified: bool) -> list[Any]:
        # This uses the private object, because the public methods of Python 3.13 return only unparsed DER.
        session = self._tls._sslobj  # type: ignore[attr-defined]
        return (session.get_verified_chain() if verified else session.get_unverified_chain()) or []

    # -- bytes ----------------------------------------------------------------------------------------------------

    def decrypt(self, data: bytes) -> bytes:
        """Return the plaintext of all complete records; empty if there are none.

        Raises:
            ssl.SSLError: the data is not TLS, or was corrupted in transit.
        """
        incoming = self._incoming
        size = incoming.write(data)
        read = self._read
        try:
            # Ask for no more than the bytes just received, because an oversized buffer costs time. That is enough,
            # since plaintext is shorter than its TLS record, unless part of the record arrived earlier.
            data = read(size if 0 < size < RECORD_BYTES_MAX and not self._has_partial_record else RECORD_BYTES_MAX)
        except ssl.SSLWantReadError:
            self._has_partial_record = True
            return b""
        except ssl.SSLZeroReturnError:
            data = b""
        if not incoming.pending and data:
            self._has_partial_record = False
            # Usually the data is exactly one TLS record, so there is nothing more to read.
            return data
        self._has_partial_record = True
        pieces = []
        try:
            while data:
                pieces.append(data)
                if not incoming.pending:
                    self._has_partial_record = False
                    break
                data = read(RECORD_BYTES_MAX)
            else:
                self.is_ended = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.is_ended = True
        return b"".join(pieces)

    def encrypt(self, data: ReadableBuffer) -> bytes:
        """Encrypt data and return the records, preceded by any pending output."""
        self._write(data)
        return self._outgoing.read()

    def output(self) -> bytes:
        """Return pending protocol output, such as handshake messages and alerts."""
        return self._outgoing.read()

    def close_notify(self) -> bytes:
        """Return the close_notify record, which distinguishes EOF from a truncated connection."""
        try:
            self._tls.unwrap()
        except (ssl.SSLError, ValueError):
            # `unwrap` raises because the peer's close_notify has not arrived, or because the connection is broken.
            # Neither case is worth waiting for.
            pass
        return self._outgoing.read()
