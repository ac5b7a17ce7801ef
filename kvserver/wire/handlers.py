"""What a server's methods are, and what their handlers see of a call.

A handler gets a :class:`RequestHead` and a :class:`Responder` or a :class:`ServerStream`. These are protocols: a gRPC
connection is behind them, or something else that carries calls, such as the JSON gateway.

A request that is not gRPC has an :class:`HttpHandler` and an :class:`HttpStream` instead.

No frames here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Protocol

from kvserver.wire.limits import WireLimits


class RequestHead(Protocol):
    """What comes before a request's messages."""

    @property
    def path(self) -> bytes:
        """The method, such as ``b"/etcdserverpb.KV/Put"``."""

    @property
    def metadata(self) -> Mapping[bytes, bytes]:
        """The other headers by lower-case name, without those of HTTP/2 and gRPC."""

    @property
    def timeout_seconds(self) -> float | None:
        """The call's deadline from its start, if the client set one."""


class Responder(Protocol):
    """Takes the answers to unary calls. An answer to a call that is gone does nothing."""

    @property
    def peer(self) -> str:
        """The client's address, such as "127.0.0.1:1234"."""

    def respond(self, stream_id: int, message: bytes) -> None:
        """Answer a call with a message and status 0."""

    def respond_in_parts(self, stream_id: int, parts: list[bytes]) -> None:
        """Answer a call with a message so large that it is not copied to one piece."""

    def fail(self, stream_id: int, code: int, message: str) -> None:
        """Answer a call with a status other than 0."""


class StreamConnection(Protocol):
    """What the handler of a streaming call minds of its connection."""

    @property
    def limits(self) -> WireLimits:
        """Its bounds; a handler sends no more for a while when the high-water mark is reached."""


class ServerStream(Protocol):
    """A streaming call, as its handler sees it."""

    @property
    def head(self) -> RequestHead:
        """The request's head."""

    @property
    def conn(self) -> StreamConnection:
        """The connection."""

    @property
    def closed(self) -> bool:
        """Nothing can be sent any more: finished, reset, or the connection is gone."""

    @property
    def buffered_bytes(self) -> int:
        """Bytes queued and unsent because of flow control or a slow socket."""

    def send(self, message: bytes) -> None:
        """Send one message. Does nothing when the stream is closed."""

    def send_alike(self, start: bytes, middles: list[bytes], end: bytes) -> None:
        """Send a message for each of ``middles``: ``start``, the middle, ``end``."""

    def send_in_parts(self, *parts: bytes) -> None:
        """Send one message that is so large that its parts are not copied to one piece."""

    def finish(self, code: int = 0, message: str = "") -> None:
        """End the call after what was sent. Does nothing when the stream is closed."""


class StreamHandler(Protocol):
    """The part of a streaming method that reacts to its stream. All calls come on the loop thread."""

    def on_message(self, message: bytes, /) -> None:
        """A whole message arrived."""

    def on_half_close(self) -> None:
        """The client will send no more."""

    def on_closed(self) -> None:
        """The client reset the stream or the connection is lost; not called after our own ``finish``."""

    def on_drained(self) -> None:
        """``buffered_bytes`` fell to the low-water mark after having been above the high-water mark."""


UnaryHandler = Callable[[Responder, int, RequestHead, bytes], None]
"""Called with (responder, stream id, head, message) when a unary request is complete."""

StreamFactory = Callable[[ServerStream], StreamHandler]
"""Called when a streaming call begins; returns the call's handler."""


class UnaryMethod:
    """A unary method: its handler gets the request and answers with ``respond`` or ``fail``, now or later."""

    __slots__ = ("handler",)

    def __init__(self, handler: UnaryHandler) -> None:
        self.handler = handler


class StreamMethod:
    """A streaming method (either direction or both): its factory makes a handler for each call.

    Args:
        factory: makes the handler.
        endless: calls last as long as their client likes, as watches do. A server that stops ends them at once and
            does not wait for them.
    """

    __slots__ = ("endless", "factory")

    def __init__(self, factory: StreamFactory, *, endless: bool = False) -> None:
        self.factory = factory
        self.endless = endless


class HttpStream(Protocol):
    """Takes the answer to a request that is not gRPC; does nothing when the request is gone.

    Header blocks come from :func:`~kvserver.wire.response_encoding.http_block`.
    """

    def respond(self, block: bytes, body: bytes) -> None:
        """Send a whole answer."""

    def send_head(self, block: bytes) -> None:
        """Send the headers of an answer."""

    def send_body(self, pieces: Iterable[bytes]) -> None:
        """Queue more of the answer's body."""

    def end(self) -> None:
        """End the answer after what was sent."""


class HttpHandler(Protocol):
    """Reacts to a request that is not gRPC, until its answer has ended."""

    @property
    def held_bytes(self) -> int:
        """How much of the unfinished request it keeps."""

    @property
    def is_stream(self) -> bool:
        """Whether the request's body may rest as long as it likes."""

    @property
    def is_endless(self) -> bool:
        """Whether the request lasts as long as its client likes; see :class:`StreamMethod`."""

    def on_body(self, data: bytes, is_last: bool) -> None:
        """A piece of the body arrived."""

    def on_closed(self) -> None:
        """The stream was reset or the connection is lost."""

    def on_drained(self) -> None:
        """All that was queued has left."""

    def stop(self) -> None:
        """End the answer, because the server stops."""


HttpFactory = Callable[[HttpStream, str, str], HttpHandler]
"""Called with (stream, client's address, name in its certificate) when a request begins; returns its handler."""

HttpRouter = Callable[[tuple[tuple[bytes, bytes], ...]], HttpFactory]
"""Returns what begins the requests with a header list: pseudo-headers first, ``content-length`` left out."""
