"""Which protocol a connection's first bytes announce, and the answer to those who speak the wrong one."""

from __future__ import annotations

_GRPC_FIRST = b"PRI * HTTP/2.0"
_HTTP_FIRSTS = tuple(
    method + b" "
    for method in (b"GET", b"POST", b"PUT", b"HEAD", b"DELETE", b"OPTIONS", b"PATCH", b"TRACE", b"CONNECT")
)
JOIN_GREETING = b"KVSERVER-JOIN/1\n"
"""What a machine with a join token begins with on the peer port; see ``cluster.channel``."""
PEEK_BYTES = 24
"""Enough to tell any of the protocols."""

PLAIN_PORT = "this port is not encrypted: use http:// in its endpoint"
ENCRYPTED_PORT = "this port is encrypted: use https:// in its endpoint"


class Protocol:
    """The protocol that a connection's first bytes announce."""

    GRPC = "grpc"
    HTTP = "http"
    TLS = "tls"
    JOIN = "join"
    GARBAGE = "garbage"


def recognise(first: bytes) -> str | None:
    """Return the protocol, found in a connection's first bytes; None while they are too few.

    >>> recognise(b"PRI * HTTP/2.0\\r\\n\\r\\nSM"), recognise(b"POST /v3"), recognise(b"P")
    ('grpc', 'http', None)
    """
    if first[:1] == b"\x16":
        return Protocol.TLS
    if first.startswith(_GRPC_FIRST):
        return Protocol.GRPC
    if first.startswith(_HTTP_FIRSTS):
        return Protocol.HTTP
    if first.startswith(JOIN_GREETING):
        return Protocol.JOIN
    if any(known.startswith(first) for known in (_GRPC_FIRST, JOIN_GREETING, *_HTTP_FIRSTS)):
        return None
    return Protocol.GARBAGE


def explanation(text: str) -> bytes:
    """Return an answer that clients of the wrong kind know for what it is.

    Those of TLS say that the server answers in HTTP, or speaks the wrong version. Those of gRPC say that it speaks
    HTTP/1.1, and wait before they come again, which a GOAWAY with the same text would not make them do.
    """
    return (
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n"
        f"Content-Length: {len(text) + 1}\r\n\r\n{text}\n"
    ).encode()
