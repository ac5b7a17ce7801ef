"""One side of a TLS connection without its socket: encrypted bytes go in and out, and so do plain ones.

    machine = TlsMachine(context, server_side=True)
    while not machine.shake_hands(received):
        send(machine.output())
    send(machine.output())
    plain = machine.decrypt(received)
    send(machine.encrypt(answer))

States: *shaking hands* -> *open* -> *ended* by the peer's farewell. Sockets and waiting must not live here: the shells
are :class:`~kvserver.security.secure_socket.SecureSocket` and
:class:`~kvserver.security.secure_transport.SecureTransport`.
"""

from __future__ import annotations

import ssl
import weakref
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

RECORD_BYTES_MAX = 16_384
"""The most that one TLS record carries."""


class TlsMachine:
    """Encrypts and decrypts one connection. Hot: every byte of an encrypted connection goes through it.

    Args:
        context: certificates, authorities and limits.
        server_side: whether the peer opened the connection.
        server_name: the name or address that the server's certificate has to hold; of a client only.

    Attributes:
        common_name: the user that the peer's certificate names, once that is verified and allowed; empty for none.
        is_ended: whether the peer has said that it sends nothing more.
        abort: the method that drops the connection, set by the shell that owns it now.
    """

    __slots__ = (
        "__weakref__",
        "_incoming",
        "_is_amid",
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
        session = getattr(self._tls, "_sslobj", self._tls)  # what it wraps: two calls less for each request
        self._read = session.read
        self._write = session.write
        self._is_amid = True
        """Whether a part of a record may have been taken in already."""
        self.common_name = ""
        self.is_ended = False
        self.abort: weakref.WeakMethod[Callable[[], None]] | None = None

    # -- handshake ------------------------------------------------------------------------------------------------

    def shake_hands(self, received: bytes = b"") -> bool:
        """Go on with the handshake; return whether it is complete. :meth:`output` is to be sent in either case.

        Raises:
            ssl.SSLError: the two sides do not agree; what is still to be sent tells the peer.
        """
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    @property
    def protocol(self) -> str | None:
        """The application protocol that was agreed on (ALPN)."""
        return self._tls.selected_alpn_protocol()

    @property
    def certificate(self) -> Mapping[str, Any]:
        """The peer's verified certificate, as ``ssl.SSLSocket.getpeercert`` describes it; empty when it has none."""
        return self._tls.getpeercert() or {}

    @property
    def is_resumable(self) -> bool:
        """Whether this is a server's side of a TLS 1.2 session; with TLS 1.3 it issues no tickets."""
        return self._tls.server_side and self._tls.version() == "TLSv1.2"

    @property
    def is_resumed(self) -> bool:
        """Whether the handshake resumed a session. OpenSSL has then verified nothing, and knows no chain."""
        return bool(self._tls.session_reused)

    def chain(self, *, verified: bool) -> list[Mapping[str, Any]]:
        """Describe like :attr:`certificate` what the peer sent, or else the verified path up to the trusted CA."""
        session = self._tls._sslobj  # type: ignore[attr-defined]  # the public methods (3.13) return unparsed DER
        chain = session.get_verified_chain() if verified else session.get_unverified_chain()
        return [one.get_info() for one in chain or ()]

    def certificates(self) -> list[bytes]:
        """Return the certificates that the peer sent in DER form, its own one first."""
        if hasattr(self._tls, "get_unverified_chain"):  # since Python 3.13
            return list(self._tls.get_unverified_chain())
        chain = self._tls._sslobj.get_unverified_chain()  # type: ignore[attr-defined]  # the same before it was public
        return [ssl.PEM_cert_to_DER_cert(one.public_bytes()) for one in chain or ()]

    # -- bytes ----------------------------------------------------------------------------------------------------

    def decrypt(self, data: bytes) -> bytes:
        """Return what the records hold that are complete now; empty when none is.

        Raises:
            ssl.SSLError: this is no TLS, or was changed on its way.
        """
        incoming = self._incoming
        size = incoming.write(data)
        read = self._read
        try:
            # A record holds less than it is long, and room that is not used costs time.
            data = read(size if 0 < size < RECORD_BYTES_MAX and not self._is_amid else RECORD_BYTES_MAX)
        except ssl.SSLWantReadError:
            self._is_amid = True
            return b""
        except ssl.SSLZeroReturnError:
            data = b""
        if not incoming.pending and data:
            self._is_amid = False
            return data  # the common case: one record
        self._is_amid = True
        pieces = []
        try:
            while data:
                pieces.append(data)
                if not incoming.pending:
                    self._is_amid = False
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
        """Return data as records, behind whatever else is to be sent."""
        self._write(data)
        return self._outgoing.read()

    def output(self) -> bytes:
        """Return what the protocol itself wants to be sent."""
        return self._outgoing.read()

    def farewell(self) -> bytes:
        """Return the record that tells the peer that nothing more comes, which a cut connection would not."""
        try:
            self._tls.unwrap()
        except (ssl.SSLError, ValueError):
            pass  # the peer's own farewell is not waited for, and a broken connection needs none
        return self._outgoing.read()
