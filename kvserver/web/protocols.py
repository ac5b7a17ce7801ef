"""Protocol detection from a connection's first bytes, and the response to clients that use the wrong protocol."""

from __future__ import annotations

_GRPC_FIRST = b"PRI * HTTP/2.0"
_HTTP_FIRSTS = tuple(
    method + b" "
    for method in (b"GET", b"POST", b"PUT", b"HEAD", b"DELETE", b"OPTIONS", b"PATCH", b"TRACE", b"CONNECT")
)
JOIN_GREETING = b"KVSERVER-JOIN/1\n"
"""The first bytes that a joining machine sends to the peer port; see ``cluster.bootstrap.join_channel``."""
PEEK_BYTES = 24
"""Enough bytes to identify any of the protocols."""

PLAIN_PORT = "this port is not encrypted: use http:// in its endpoint"
ENCRYPTED_PORT = "this port is encrypted: use https:// in its endpoint"
MUTUAL_TLS_PORT = (
    f"{ENCRYPTED_PORT}, with the CA certificate, a client certificate and its key "
    "(KVCTL_CACERT, KVCTL_CERT, KVCTL_KEY); 'kvserver cert client' issues them"
)


class Protocol:
    """The protocols that can be detected from a connection's first bytes."""

    GRPC = "grpc"
    HTTP = "http"
    TLS = "tls"
    JOIN = "join"
    GARBAGE = "garbage"


def detect_protocol(first: bytes) -> str | None:
    r"""Detect the protocol from a connection's first bytes; return None if more are needed.

    >>> detect_protocol(b"PRI * HTTP/2.0\\r\\n\\r\\nSM"), detect_protocol(b"POST /v3"), detect_protocol(b"P")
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


def wrong_protocol_response(text: str) -> bytes:
    """Return an HTTP 400 response, which clients of the wrong protocol can diagnose.

    TLS clients report an HTTP response or a wrong version. gRPC clients report an HTTP/1.1 server and back off before
    reconnecting, which they would not do after a GOAWAY with the same text.
    """
    return (
        "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n"
        f"Content-Length: {len(text) + 1}\r\n\r\n{text}\n"
    ).encode()
