"""Clients that send a request and never read the response, like a frozen process."""

from __future__ import annotations

import json
import socket

from hpack import Encoder

from tests.kvserver.wire.raw import DATA, HEADERS, PREFACE, WINDOW, frame, message, settings

_INITIAL_WINDOW_SIZE = 4


def _connect(port: int, request: bytes) -> socket.socket:
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    sock.connect(("127.0.0.1", port))
    sock.sendall(request)
    return sock


def stalled_http2(
    port: int, path: str, body: bytes, *, window: int = 65_535, is_json: bool = False, half_close: bool = True
) -> socket.socket:
    """Start a gRPC or gateway call. With a small ``window`` flow control stalls it, with a large one the socket."""
    fields = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "127.0.0.1")]
    fields += [("content-type", "application/json" if is_json else "application/grpc"), ("te", "trailers")]
    parts = [
        PREFACE,
        settings((_INITIAL_WINDOW_SIZE, window)),
        frame(WINDOW, 0, 0, window.to_bytes(4, "big")),
        frame(HEADERS, 4, 1, Encoder().encode(fields)),
        frame(DATA, int(half_close), 1, body if is_json else message(body)),
    ]
    return _connect(port, b"".join(parts))


def stalled_http1(port: int, path: str, request: object, *, keep_alive: bool = True) -> socket.socket:
    """Start a gateway call. Without ``keep_alive`` it takes the general path instead of the fast path."""
    body = json.dumps(request)
    connection = "keep-alive" if keep_alive else "close"
    head = f"POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: {connection}\r\nContent-Length: {len(body)}\r\n\r\n"
    return _connect(port, (head + body).encode())
