"""One HTTP request and its answer, lean: the answer is composed as bytes.

An :class:`Exchange` is what pages and RPCs answer to. A :class:`StreamingExchange` gets its request in pieces:
it finds out where the request goes (a page, an RPC, nowhere), and gathers the body or passes it on. What a request's
head says (target, call metadata, origin) is worked out once per distinct head and remembered beside Tornado's parsed
headers, since a client's heads differ in Content-Length at most.

``phase`` goes HEAD -> BODY -> ANSWER; an answer may come early, in BODY, and closes the connection then. After the
answer, or when the client went away, nothing more is written.

Not here: reading and writing (``direct``, ``http1``, ``http2``), JSON and RPCs (``gateway``), the pages (``pages``).
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from email.utils import formatdate
from enum import Enum
from http.client import responses as REASONS  # noqa: N812 - a constant table
from typing import Protocol

from tornado.httputil import (
    HTTPHeaders,
    RequestStartLine,
)

from kvserver import limits

__all__ = ["CLOSE", "REASONS", "Exchange", "ParsedHeaders", "Phase", "StreamingExchange", "Target"]

JSON_TYPE = b"Content-Type: application/json\r\n"
TEXT_TYPE = b"Content-Type: text/plain; charset=utf-8\r\n"
FAILURE_TYPE = TEXT_TYPE + b"X-Content-Type-Options: nosniff\r\n"
CLOSE = b"Connection: close\r\n"
GRPC_METADATA = b"Grpc-Metadata-Content-Type: application/grpc\r\n"
MESSAGE_TYPE = JSON_TYPE + GRPC_METADATA


class Phase(Enum):
    """What a request is waiting for."""

    HEAD = 1
    BODY = 2
    ANSWER = 3


class PendingCall(Protocol):
    """A unary call that was begun for a request."""

    def closed(self) -> None:
        """Learn that the client went away before the answer."""
        ...

    def stop(self) -> None:
        """End the call, because the server stops."""
        ...


class BodyReader(Protocol):
    """A streaming call, which reads the request's body piece by piece."""

    @property
    def is_endless(self) -> bool:
        """Whether the call lasts as long as its client likes."""
        ...

    @property
    def held_bytes(self) -> int:
        """How much of an unfinished message it keeps."""
        ...

    def receive(self, data: bytes) -> None:
        """Take a piece of the body."""
        ...

    def receive_end(self) -> None:
        """Learn that the body is complete."""
        ...

    def connection_closed(self) -> None:
        """Learn that the client went away."""
        ...

    def stop(self) -> None:
        """End the call, because the server stops."""
        ...


class Target(Protocol):
    """Where a request goes.

    Attributes:
        is_stream: the body is wanted piece by piece, by ``open_stream``; else as a whole, by ``run``.
    """

    is_stream: bool

    def open_stream(self, exchange: StreamingExchange) -> BodyReader:
        """Begin a streaming call."""
        ...

    def run(self, exchange: Exchange, body: bytes) -> None:
        """Answer a request that is complete."""
        ...


class ParsedHeaders(HTTPHeaders):
    """Headers of a request, shared by all requests with the same head, with what was worked out from them."""

    def __init__(self) -> None:
        super().__init__()
        self.target: Target | None = None
        self.cors = b""
        self.connection = b""
        self._asked: dict[object, str | None] = {}
        self._complete = False

    # Tornado asks for the same five names at every request; the answers of a shared head do not change.

    def complete(self) -> ParsedHeaders:
        """Say that no header will be added any more; return itself."""
        self._complete = True
        self._asked.clear()
        return self

    def get(self, name: str, default: str | None = None) -> str | None:  # type: ignore[override]
        """Return a header's value."""
        value = self._asked[name] if name in self._asked else self._ask(name)
        return default if value is None else value

    def __contains__(self, name: object) -> bool:
        return (self._asked[name] if name in self._asked else self._ask(name)) is not None

    def _ask(self, name: object) -> str | None:
        value = super().get(str(name))
        if self._complete:
            self._asked[name] = value
        return value


class Router(Protocol):
    """What a request asks of the site that serves its port.

    Attributes:
        body_bytes_max: largest body that is kept; of a larger one only the size counts.
        is_stopping: the server stops, and answers in HTTP/1.1 tell their clients to leave.
    """

    body_bytes_max: int
    is_stopping: bool

    def target_of(self, start_line: RequestStartLine, headers: ParsedHeaders) -> Target:
        """Return where the request goes."""
        ...

    def target_with_certificate(self, start_line: RequestStartLine, target: Target) -> Target:
        """Return where a request goes instead of ``target`` if its client's certificate names a user."""
        ...

    def refuse_body(self, exchange: Exchange, size: int) -> None:
        """Answer a request whose body is above the limit."""
        ...


class _Date:
    """The Date header line, remade once a second."""

    def __init__(self) -> None:
        self._second = 0
        self._line = b""

    def line(self) -> bytes:
        second = int(time.time())
        if second != self._second:
            self._second = second
            self._line = b"Date: " + formatdate(second, usegmt=True).encode() + b"\r\n"
        return self._line


date_line = _Date().line


def take_write(pieces: deque[bytes]) -> bytes:
    """Remove as many of the first pieces as make one write, and return them joined."""
    taken = []
    size = 0
    while pieces and size < limits.HTTP_WRITE_BYTES:
        taken.append(pieces.popleft())
        size += len(taken[-1])
    return b"".join(taken)


class Exchange:
    """One request and its answer, whoever reads the one and writes the other.

    Attributes:
        start_line: the request line.
        headers: the request's headers.
        peer: the client's address.
        certificate_name: the user that the client's certificate names; empty where certificates name none.
        phase: what is being waited for.
        call: the unary call that was begun for it.
        closes: whether the answer said that the connection ends with it.
    """

    start_line: RequestStartLine
    headers: ParsedHeaders
    closes = False

    def __init__(self, site: Router, peer: str, certificate_name: str = "") -> None:
        self._site = site
        self._answered = False
        self.peer = peer
        self.certificate_name = certificate_name
        self.call: PendingCall | None = None
        self.phase = Phase.HEAD

    def _answer(self, status: int, headers: bytes, body: Sequence[bytes], size: int) -> None:
        """Write a whole answer, with its body in pieces and a Content-Length of ``size``."""
        raise NotImplementedError

    def send_message(self, body: bytes) -> None:
        """Answer with an RPC's message."""
        self._send(200, MESSAGE_TYPE, body)

    def send_json(self, status: int, body: bytes) -> None:
        """Answer with JSON."""
        self._send(status, JSON_TYPE, body)

    def send_text(self, status: int, text: str, headers: bytes = b"") -> None:
        """Answer with a failure as Go's ``http.Error`` does, with a line feed behind the text."""
        self._send(status, headers + FAILURE_TYPE, text.encode() + b"\n")

    def send_body(self, status: int, headers: bytes, body: bytes) -> None:
        """Answer with header lines of one's own."""
        self._send(status, headers, body)

    def send_large_message(self, pieces: list[bytes]) -> None:
        """Answer with an RPC's message that is not copied to one piece."""
        if not self._answered:
            self._answered = True
            self.call = None
            self._answer(200, MESSAGE_TYPE, pieces, sum(map(len, pieces)))

    def _send(self, status: int, headers: bytes, body: bytes) -> None:
        if not self._answered:
            self._answered = True
            self.call = None
            self._answer(status, headers, (body if self.start_line.method != "HEAD" else b"",), len(body))

    def _http1_head(self, status: int, headers: bytes, size: int) -> bytes:
        """Return the head of an answer in HTTP/1.1."""
        parsed = self.headers
        # An answer before the end of the request closes the connection: the rest of the body is not worth reading.
        connection = CLOSE if self.phase is Phase.BODY or self._site.is_stopping else parsed.connection
        self.closes = connection is CLOSE
        return b"HTTP/1.1 %d %b\r\n%b%b%bContent-Length: %d\r\n%b\r\n" % (
            status,
            REASONS.get(status, "Client Closed Request").encode(),
            parsed.cors,
            headers,
            date_line(),
            size,
            connection,
        )


class StreamingExchange(Exchange):
    """An exchange whose request comes in pieces, and whose answer may be a stream."""

    _target: Target
    _body: list[bytes]
    _body_bytes = 0
    _stream: BodyReader | None = None

    @property
    def is_stream(self) -> bool:
        """Whether the request belongs to a streaming call, which may rest as long as it likes."""
        return self._stream is not None

    @property
    def is_endless(self) -> bool:
        """Whether the request lasts as long as its client likes, as a watch does."""
        return self._stream is not None and self._stream.is_endless

    @property
    def held_bytes(self) -> int:
        """How much of the unfinished request is kept."""
        if self._stream is not None:
            return self._stream.held_bytes
        return self._body_bytes if self._body else 0

    def begin(self, start_line: RequestStartLine, headers: ParsedHeaders) -> None:
        """Take the head."""
        self.start_line = start_line
        self.headers = headers
        self.phase = Phase.BODY
        self._body = []
        target = headers.target or self._site.target_of(start_line, headers)
        if self.certificate_name:
            target = self._site.target_with_certificate(start_line, target)
        self._target = target
        if target.is_stream:
            self._stream = target.open_stream(self)

    def on_body(self, data: bytes, is_last: bool) -> None:
        """Take a piece of the body."""
        if is_last:
            self.phase = Phase.ANSWER
        if self._stream is not None:
            self._stream.receive(data)
            if is_last:
                self._stream.receive_end()
            return
        self._body_bytes += len(data)
        if self._body_bytes > self._site.body_bytes_max:
            self._body.clear()
            if is_last or self._body_bytes > limits.HTTP_DRAIN_BYTES_MAX:
                self._site.refuse_body(self, self._body_bytes)
            return
        if data:
            self._body.append(data)
        if is_last:
            self._target.run(self, b"".join(self._body))

    def on_closed(self) -> None:
        """Learn that the client went away."""
        self._answered = True
        if self._stream is not None:
            self._stream.connection_closed()
        if self.call is not None:
            self.call.closed()

    def stop(self) -> None:
        """End the call, because the server stops."""
        call = self._stream or self.call
        if call is not None:
            call.stop()

    def start_stream(self, status: int, headers: bytes) -> None:
        """Write the head of a streamed answer."""
        raise NotImplementedError

    def write_chunk(self, data: bytes, written: Callable[[], None]) -> None:
        """Write a piece of a streamed answer; ``written`` is called later, when the socket took it."""
        raise NotImplementedError

    def end_stream(self, data: bytes) -> None:
        """Write the last piece of a streamed answer and end it."""
        raise NotImplementedError
