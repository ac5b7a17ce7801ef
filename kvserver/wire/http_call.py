"""A non-gRPC request on an HTTP/2 connection that may also carry gRPC.

The stream ends with the response. If the request is still incomplete, RST_STREAM asks the client to stop sending (RFC
9113 8.1). A call and its connection form one state machine, as in :mod:`~kvserver.wire.responses`.

Not here: recognizing these requests (``request_headers``) and interpreting them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from kvserver.limits import HTTP_BODY_PAUSE_SECONDS
from kvserver.wire import frames
from kvserver.wire.errors import StreamFaultError
from kvserver.wire.frames import DATA, END_HEADERS, END_STREAM, HEADERS, ErrorCode
from kvserver.wire.handlers import HttpHandler
from kvserver.wire.inbound import InboundStream
from kvserver.wire.request_headers import HttpHead
from kvserver.wire.responses import RespondingConnection

_head = frames.HEAD.pack


class HttpCall(InboundStream):
    """One request; its handler's :class:`~kvserver.wire.handlers.HttpStream`. Hot path: one object per request."""

    __slots__ = (
        "_body_bytes",
        "_conn",
        "_half_closed",
        "_handler",
        "_missing_bytes",
        "_quiet_since",
        "closed",
    )

    def __init__(self, conn: RespondingConnection, stream_id: int, head: HttpHead) -> None:
        super().__init__(conn, stream_id)
        self._conn = conn
        self._handler: HttpHandler | None = None
        self._half_closed = False
        self._body_bytes = head.body_bytes
        self._missing_bytes = head.body_bytes
        self._quiet_since: float | None = None
        self.closed = False
        """Whether the stream is finished, reset or disconnected, so that nothing can be sent."""

    # -- for the connection --------------------------------------------------------------------------------------------

    def begin(self, head: HttpHead) -> None:
        """Create the handler."""
        try:
            self._handler = head.factory(self, self._conn.peer, self._conn.peer_name)
        except Exception as error:
            # A bug in a handler must fail only its own stream, and not the connection.
            self._handler_failed(error)

    def receive(self, payload: bytes, size: int, end_stream: bool) -> None:
        """Process a DATA frame of ``size`` bytes, including padding.

        Raises:
            StreamFaultError: the client violated the protocol or a limit.
        """
        if self._half_closed:
            raise StreamFaultError(self.stream_id, ErrorCode.STREAM_CLOSED, "DATA after END_STREAM")
        self._half_closed = end_stream
        self.consume_window(size)
        if self._missing_bytes is not None:
            self._missing_bytes -= len(payload)
            ends_early = end_stream and self._missing_bytes > 0
            if self._missing_bytes < 0 or ends_early:
                raise StreamFaultError(
                    self.stream_id, ErrorCode.PROTOCOL_ERROR, "the body does not match content-length"
                )
        handler = self._handler
        if handler is None or self.closed:
            return
        if end_stream and not self.is_reserved:
            self._finish_body(handler, payload)
            return
        self._guard(partial(handler.on_body, payload, False))
        if self.closed:
            return
        if payload:
            self._quiet_since = None
        self.expect(handler.expected_bytes(self._body_bytes), handler.held_bytes)
        if not end_stream or self.closed:
            return
        if self.submit():
            self._finish_body(handler, b"")
        else:
            self.when_admitted = partial(self._finish_body, handler, b"")

    def _finish_body(self, handler: HttpHandler, payload: bytes) -> None:
        # Release a stream's share of the request budget now, because its response may never end.
        if handler.is_stream:
            self.release()
        try:
            handler.on_body(payload, True)
        except Exception as error:
            # A bug in a handler must fail only its own stream, and not the connection.
            self._handler_failed(error)

    @property
    def is_receiving(self) -> bool:
        """Whether more of the body is wanted."""
        return not self._half_closed and not self.closed

    def reject(self) -> None:
        """End the request with "too many requests"."""
        if self._handler is not None:
            self._guard(self._handler.reject)

    def on_tick(self, now: float) -> None:
        """Reset a unary request whose body has stalled."""
        if self._half_closed or self._handler is None or self._handler.is_stream:
            return
        # Time during which the server itself holds up the request does not count against the client.
        if self._quiet_since is None or self._conn._paused or self.is_held_back:
            self._quiet_since = now
        elif now - self._quiet_since > HTTP_BODY_PAUSE_SECONDS:
            self._conn._reset_stream(self.stream_id, ErrorCode.CANCEL)

    def after_pump(self) -> None:
        """Notify the handler when the send queue is empty."""
        if self._handler is not None and not self.buffered_bytes:
            self._guard(self._handler.on_drained)

    def stop(self, *, only_if_endless: bool = False) -> None:
        """End the request because the server is shutting down."""
        if self._handler is not None and (self._handler.is_endless or not only_if_endless):
            self._guard(self._handler.stop)

    def lost(self) -> None:
        """Handle a stream reset or a lost connection."""
        handler = self._handler
        self._conn._forget_queue(self)
        self._close()
        if handler is not None:
            self._guard(handler.on_closed)

    def _close(self) -> None:
        self.closed = True
        self._handler = None
        self.release()

    def _guard(self, call: Callable[[], None]) -> None:
        try:
            call()
        except Exception as error:
            # A bug in a handler must fail only its own stream, and not the connection.
            self._handler_failed(error)

    def _handler_failed(self, error: Exception) -> None:
        self._conn._report(error)
        if not self.closed:
            self._conn._reset_stream(self.stream_id, ErrorCode.INTERNAL_ERROR)

    # -- for the handler -----------------------------------------------------------------------------------------------

    def has_client_left(self) -> bool:
        """Return whether the client has closed the connection, even if the server has not read that far."""
        return self._conn.has_client_left()

    def respond(self, block: bytes, body: bytes) -> None:
        """Send a complete response."""
        conn = self._conn
        size = len(body)
        # The fast path below needs a complete request, and a response that fits in one frame and both windows.
        if (
            self.closed
            or not self._half_closed
            or size + len(block) > conn._fast_max
            or size > self.send_window
            or size > conn._send_window
        ):
            self.send_head(block)
            self.send_body((body,))
            self.end()
            return
        stream_id = self.stream_id
        self._close()
        del conn._streams[stream_id]
        conn._send_window -= size
        conn._out += (
            _head(len(block) << 8 | HEADERS, END_HEADERS, stream_id),
            block,
            _head(size << 8 | DATA, END_STREAM, stream_id),
            body,
        )
        if not conn._dirty:
            conn._wake()

    def send_head(self, block: bytes) -> None:
        """Send the response headers."""
        if not self.closed:
            self._conn._append_headers(frames.header_frames(self.stream_id, block, end_stream=False))
            self._conn._wake()

    def send_body(self, pieces: Iterable[bytes]) -> None:
        """Queue more of the response body."""
        if self.closed:
            return
        conn = self._conn
        if conn._queued_bytes > conn.limits.queued_bytes_max:
            conn._reset_stream(self.stream_id, ErrorCode.ENHANCE_YOUR_CALM)
            return
        for piece in pieces:
            if piece:
                conn._queue_data(self, piece)
        conn._wake()

    def abort(self) -> None:
        """Reset the stream, discarding the queued data."""
        if not self.closed or self.buffered_bytes:
            self._conn._evict(self)

    def end(self) -> None:
        """End the response after the queued data."""
        if self.closed:
            return
        self._close()
        tail = frames.frame(DATA, END_STREAM, self.stream_id)
        if not self._half_closed:
            tail += frames.rst_stream(self.stream_id, ErrorCode.NO_ERROR)
            self._conn._mark_closed_locally(self.stream_id)
        self._conn._send_tail(self, tail)
