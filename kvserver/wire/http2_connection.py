"""The HTTP/2 logic shared by client and server: flow control, settings, ping, GOAWAY, resets and send queues.

This sans-I/O state machine consumes bytes (:meth:`Http2Connection.receive`) and produces bytes
(:meth:`Http2Connection.output`). It calls handlers directly instead of emitting event objects, because a unary call's
budget is a few microseconds. The surrounding shell owns the socket and timers, and decides when to write:

* ``receive(data)`` never raises for peer errors: a protocol violation queues a GOAWAY and sets ``fault``.
* The shell writes output produced inside ``receive`` when that returns. Output produced at any other time calls
:meth:`Http2Connection._wake`, once until the shell takes it.
* ``on_tick(now)`` drives deadlines. The clock is injected, and read only for rare frames.

Connection states: *handshake* (no preface or first SETTINGS yet) -> *open* -> *draining* (GOAWAY sent or received: no
new streams) -> *closed* (``closing``: nothing more is read; the shell flushes and closes).

Outbound flow control: data that exceeds the windows, or that a full socket cannot take (``pause``), is queued on its
stream. Streams that can send are in ``_ready`` and are served round robin, one frame at a time, when output is taken.
Queued bytes are counted per stream and per connection, and bounded by the limits.

Not here: asyncio, sockets, clocks and gRPC methods.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvserver.wire import frames
from kvserver.wire.errors import PeerFaultError, StreamFaultError
from kvserver.wire.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_DEFAULT,
    FRAME_BYTES_LARGEST,
    GOAWAY,
    HEADERS,
    PADDED,
    PING,
    PRIORITY,
    PRIORITY_FLAG,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_DEFAULT,
    WINDOW_MAX,
    WINDOW_UPDATE,
    ErrorCode,
)
from kvserver.wire.limits import TokenBucket, WireLimits

if TYPE_CHECKING:
    from collections.abc import Mapping

_data_head = frames.HEAD.pack

FRAME_BYTES_SENT_MAX = 65_536
"""The largest frame sent, whatever the peer allows; larger messages are queued and interleaved."""


class OutStream:
    """The sending half of a stream: its flow control window and send queue.

    Invariants: ``buffered_bytes`` is the total size of ``_queue``; an unfinished stream with queued data and an open
    window is in its connection's ``_ready``.
    """

    __slots__ = ("_queue", "_tail", "buffered_bytes", "send_window", "stream_id")

    def __init__(self, stream_id: int, send_window: int) -> None:
        self.stream_id = stream_id
        self.send_window = send_window
        self.buffered_bytes = 0
        """Bytes queued and not yet framed, because of flow control or a slow socket."""
        self._queue: deque[bytes | memoryview] | None = None
        self._tail: bytes | None = None  # whole frames that end the stream, sent after the queue

    def after_pump(self) -> None:
        """Called after some queued data was sent."""


class Http2Connection:
    """The base class of client and server connections: frames, windows, queues and limits.

    Args:
        limits: the connection's limits.
        clock: returns monotonic seconds; read only for rare frames.
    """

    __slots__ = (
        "_block_flags",
        "_block_parts",
        "_block_stream",
        "_buffer",
        "_clock",
        "_continuations",
        "_data_frames",
        "_dirty",
        "_expected_acks",
        "_fast_max",
        "_goaway_sent",
        "_idle_frames",
        "_last_stream_id",
        "_out",
        "_paused",
        "_peer_frame_max",
        "_peer_window",
        "_pumped",
        "_queued_bytes",
        "_ready",
        "_recv_unacked",
        "_recv_window",
        "_resets",
        "_send_window",
        "_settings_frames",
        "_started_at",
        "_streams",
        "_window_granted",
        "bytes_received",
        "closing",
        "fault",
        "greeted",
        "limits",
    )

    def __init__(self, limits: WireLimits, clock: Callable[[], float]) -> None:
        self.limits = limits
        self._clock = clock
        self._buffer = b""
        self._out: list[bytes | memoryview] = []
        self._dirty = False
        self._paused = False
        self._streams: dict[int, object] = {}
        self._last_stream_id = 0
        # State for sending.
        self._send_window = WINDOW_DEFAULT
        # This is the total window that the peer has ever granted. Subtracting `_send_window` gives the DATA bytes sent.
        self._window_granted = WINDOW_DEFAULT
        self._peer_window = WINDOW_DEFAULT
        self._peer_frame_max = FRAME_BYTES_DEFAULT
        self._fast_max = FRAME_BYTES_DEFAULT - 5
        self._ready: dict[int, OutStream] = {}
        self._pumped: list[OutStream] = []
        self._queued_bytes = 0
        # State for receiving.
        self._recv_window = limits.connection_window_bytes
        self._recv_unacked = 0
        self._block_parts: list[bytes] | None = None
        self._block_stream = 0
        self._block_flags = 0
        self._continuations = 0
        # Counters that detect an abusive peer.
        self._data_frames = 0
        self._idle_frames = 0
        # The peer owes one acknowledgement for the initial SETTINGS frame. Later SETTINGS and pings add to this count.
        self._expected_acks = 1
        self._started_at = clock()
        self._resets = TokenBucket(limits.reset_burst, limits.resets_per_second)
        self._settings_frames = TokenBucket(limits.settings_burst, limits.settings_per_second)
        self._goaway_sent = False
        self.greeted = False
        """Whether the peer's first SETTINGS has arrived."""
        self.closing = False
        """Whether reading has stopped; the shell flushes the output and closes the transport."""
        self.fault: PeerFaultError | None = None
        """The peer's protocol violation, if one ended the connection."""
        self.bytes_received = 0

    # -- for the asyncio transport layer -------------------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        """Process bytes from the peer. Never raises on bad input."""
        raise NotImplementedError

    def output(self) -> list[bytes | memoryview]:
        """Return and clear the pending output."""
        if self._ready and not self._paused:
            self._pump()
        out = self._out
        self._out = []
        return out

    def data_to_send(self) -> bytes:
        """Like :meth:`output` as one bytes object, draining every queue as far as the windows allow."""
        parts: list[bytes | memoryview] = []
        while out := self.output():
            parts += out
            self.after_output()
        self._dirty = False
        return b"".join(parts)

    def after_output(self) -> None:
        """Notify the streams whose queues advanced. Call after passing the output to the transport."""
        pumped = self._pumped
        if pumped:
            self._pumped = []
            for stream in pumped:
                stream.after_pump()

    def pause(self) -> None:
        """Queue further data on its streams, because the transport's buffer is full."""
        self._paused = True
        self._fast_max = -1

    def resume(self) -> None:
        """Resume sending after the transport's buffer has drained."""
        self._paused = False
        self._set_fast_max()
        self._wake()

    @property
    def stream_count(self) -> int:
        """The number of open streams."""
        return len(self._streams)

    def _schedule(self) -> None:
        """Ask the shell to take the output soon."""

    def _wake(self) -> None:
        if not self._dirty:
            self._dirty = True
            self._schedule()

    # -- ending --------------------------------------------------------------------------------------------------------

    def connection_failed(self, reason: str) -> None:
        """End every stream after the transport was lost."""
        self.closing = True
        self._end_streams(reason)

    def _end_streams(self, reason: str) -> None:
        self._ready.clear()
        self._queued_bytes = 0

    def _fail(self, fault: PeerFaultError) -> None:
        """Close the connection after a protocol violation by the peer."""
        if self.closing:
            return
        fault.__context__ = fault.__cause__ = None
        self.fault = fault.with_traceback(None)
        self._out.append(frames.goaway(self._goaway_id(), fault.code, fault.message.encode()[:512]))
        self.closing = True
        self._buffer = b""
        self._end_streams(str(fault))
        self._wake()

    def _goaway_id(self) -> int:
        return self._last_stream_id

    # -- sending -------------------------------------------------------------------------------------------------------

    def _set_fast_max(self) -> None:
        self._fast_max = -1 if self._paused or self.closing else min(self._peer_window, self._peer_frame_max) - 5

    def _send_data(self, stream: OutStream, data: bytes) -> None:
        """Send or queue framed messages of a stream."""
        size = len(data)
        # Fast path: nothing is queued ahead, and the data fits in one frame and both windows.
        if (
            not stream.buffered_bytes
            and size <= self._peer_frame_max
            and size <= stream.send_window
            and size <= self._send_window
            and not self._paused
        ):
            stream.send_window -= size
            self._send_window -= size
            self._data_frames += 1
            self._out.append(_data_head(size << 8, 0, stream.stream_id) + data)
        elif size:
            self._queue_data(stream, data)
        if not self._dirty:
            self._wake()

    def _queue_data(self, stream: OutStream, data: bytes) -> None:
        """Queue a part of a stream's data, without copying it."""
        size = len(data)
        if stream._queue is None:
            stream._queue = deque()
        # Queue the bytes object itself, because wrapping a small message in a memoryview would triple its memory.
        stream._queue.append(data)
        stream.buffered_bytes += size
        self._queued_bytes += size
        if stream.send_window > 0:
            self._ready[stream.stream_id] = stream

    def _send_tail(self, stream: OutStream, tail: bytes) -> None:
        """Send the frames that end our half of the stream, after its queued data."""
        if stream.buffered_bytes:
            stream._tail = tail
        else:
            self._append_tail(tail)
            self._tail_sent(stream)
        if not self._dirty:
            self._wake()

    def _append_tail(self, tail: bytes) -> None:
        """Send whole frames that end a stream."""
        self._out.append(tail)

    def _tail_sent(self, stream: OutStream) -> None:
        """Called once the frames that end our half of the stream are in the output."""

    def _forget_queue(self, stream: OutStream) -> None:
        self._queued_bytes -= stream.buffered_bytes
        stream.buffered_bytes = 0
        stream._queue = None
        stream._tail = None
        self._ready.pop(stream.stream_id, None)

    def _pump(self) -> None:
        """Frame queued data round robin, up to the flow control windows and ``pump_bytes``."""
        ready = self._ready
        out = self._out
        budget = self.limits.pump_bytes
        frame_max = self._peer_frame_max
        while ready and self._send_window > 0 and budget > 0:
            stream_id = next(iter(ready))
            stream = ready.pop(stream_id)
            queue = stream._queue
            assert queue is not None
            room = min(frame_max, stream.send_window, self._send_window, stream.buffered_bytes)
            out.append(_data_head(room << 8, 0, stream_id))
            left = room
            while left:
                piece = queue[0]
                if len(piece) <= left:
                    out.append(piece)
                    left -= len(piece)
                    queue.popleft()
                else:
                    view = memoryview(piece)
                    out.append(view[:left])
                    queue[0] = view[left:]
                    left = 0
            budget -= room
            self._data_frames += 1
            self._send_window -= room
            self._queued_bytes -= room
            stream.send_window -= room
            stream.buffered_bytes -= room
            if stream.buffered_bytes:
                if stream.send_window > 0:
                    ready[stream_id] = stream
            elif stream._tail is not None:
                self._append_tail(stream._tail)
                stream._tail = None
                self._tail_sent(stream)
            self._pumped.append(stream)

    # -- receiving: shared by client and server ------------------------------------------------------------------------

    def _take_data(self, size: int) -> None:
        """Charge received DATA to the connection window, and replenish the window in large steps.

        Raises:
            PeerFaultError: the peer exceeded the window.
        """
        unacked = self._recv_unacked + size
        if unacked > self._recv_window:
            raise PeerFaultError(ErrorCode.FLOW_CONTROL_ERROR, "connection window exceeded")
        if unacked * 2 >= self._recv_window:
            self._out.append(frames.window_update(0, unacked))
            unacked = 0
        self._recv_unacked = unacked

    def _idle_frame(self) -> None:
        """Count a frame that does no useful work, for flood protection.

        Raises:
            PeerFaultError: the peer sent too many such frames.
        """
        self._idle_frames += 1
        work = self._last_stream_id // 2 + self._data_frames
        allowed = self.limits.idle_frames_base + self.limits.idle_frames_per_work * work
        if self._idle_frames > allowed and self._idle_frames > allowed + self._clock() - self._started_at:
            raise PeerFaultError(ErrorCode.ENHANCE_YOUR_CALM, "too many frames without work")

    def _ack(self) -> None:
        """Count an acknowledgement; an unsolicited one counts as an idle frame."""
        if self._expected_acks:
            self._expected_acks -= 1
        else:
            self._idle_frame()

    def _send_ping(self, payload: bytes) -> None:
        self._expected_acks += 1
        self._out.append(frames.ping(payload))
        self._wake()

    def _reset_counted(self, cost: float = 1.0) -> None:
        """Count a stream reset that the peer sent or caused.

        Raises:
            PeerFaultError: the reset rate limit is exceeded.
        """
        if not self._resets.take(self._clock(), cost):
            raise PeerFaultError(ErrorCode.ENHANCE_YOUR_CALM, "too many stream resets")

    def _frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle one frame on the slow path.

        Raises:
            PeerFaultError: a connection error.
        """
        if self._block_parts is not None and kind != CONTINUATION:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "header block interrupted")
        if not self.greeted and (kind != SETTINGS or flags & ACK):
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
        try:
            if kind == DATA:
                self._frame_data(flags, stream_id, payload)
            elif kind == HEADERS:
                self._frame_headers(flags, stream_id, payload)
            elif kind == WINDOW_UPDATE:
                self._frame_window_update(stream_id, payload)
            elif kind == RST_STREAM:
                self._frame_rst_stream(stream_id, payload)
            elif kind == SETTINGS:
                self._frame_settings(flags, stream_id, payload)
            elif kind == PING:
                self._frame_ping(flags, stream_id, payload)
            elif kind == CONTINUATION:
                self._frame_continuation(flags, stream_id, payload)
            elif kind == GOAWAY:
                self._frame_goaway(stream_id, payload)
            elif kind == PRIORITY:
                if not stream_id:
                    raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
                self._idle_frame()
                if len(payload) != 5:
                    raise StreamFaultError(stream_id, ErrorCode.FRAME_SIZE_ERROR, "PRIORITY is not 5 bytes")
            elif kind == PUSH_PROMISE:
                raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE")
            else:
                self._idle_frame()
        except StreamFaultError as fault:
            self._reset_counted()
            self._stream_fault(fault)

    def _stream_fault(self, fault: StreamFaultError) -> None:
        """Reset a stream after a protocol violation by the peer."""
        raise NotImplementedError

    def _frame_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        size = len(payload)
        self._take_data(size)
        if flags & PADDED:
            payload = _unpad(payload)
        if payload:
            self._data_frames += 1
        elif not flags & END_STREAM:
            self._idle_frame()
        if not stream_id:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "DATA on stream 0")
        self._on_data(stream_id, payload, size, bool(flags & END_STREAM))

    def _on_data(self, stream_id: int, payload: bytes, size: int, end_stream: bool) -> None:
        raise NotImplementedError

    def _frame_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "HEADERS on stream 0")
        if flags & PADDED:
            payload = _unpad(payload, 5 if flags & PRIORITY_FLAG else 0)
        if flags & PRIORITY_FLAG:
            if len(payload) < 5:
                raise PeerFaultError(ErrorCode.FRAME_SIZE_ERROR, "HEADERS too short for its priority")
            if int.from_bytes(payload[:4], "big") & 0x7FFFFFFF == stream_id:
                raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "stream depends on itself")
            payload = payload[5:]
        if flags & END_HEADERS:
            self._on_headers(stream_id, payload, bool(flags & END_STREAM))
        else:
            self._block_parts = [payload]
            self._block_stream = stream_id
            self._block_flags = flags
            self._continuations = 0
            self._update_fast_path()

    def _update_fast_path(self) -> None:
        """Enable or disable the fast paths after a state change."""

    def _frame_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        parts = self._block_parts
        if parts is None or stream_id != self._block_stream:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "unexpected CONTINUATION")
        parts.append(payload)
        self._continuations += 1
        if self._continuations > self.limits.continuations_max:
            raise PeerFaultError(ErrorCode.ENHANCE_YOUR_CALM, "too many CONTINUATION frames")
        if flags & END_HEADERS:
            self._block_parts = None
            self._update_fast_path()
            self._on_headers(stream_id, b"".join(parts), bool(self._block_flags & END_STREAM))
        elif sum(map(len, parts)) > self.limits.header_block_bytes_max:
            raise PeerFaultError(ErrorCode.ENHANCE_YOUR_CALM, "header block too large")

    def _on_headers(self, stream_id: int, block: bytes, end_stream: bool) -> None:
        raise NotImplementedError

    def _frame_window_update(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise PeerFaultError(ErrorCode.FRAME_SIZE_ERROR, "WINDOW_UPDATE is not 4 bytes")
        self._idle_frame()
        increment = int.from_bytes(payload, "big") & 0x7FFFFFFF
        if stream_id:
            if not increment:
                raise StreamFaultError(stream_id, ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE of 0")
            stream = self._out_stream(stream_id)
            if stream is None:
                return
            if stream.send_window + increment > WINDOW_MAX:
                raise StreamFaultError(stream_id, ErrorCode.FLOW_CONTROL_ERROR, "window overflow")
            stream.send_window += increment
            if stream.buffered_bytes and stream.send_window > 0:
                self._ready[stream_id] = stream
            return
        if not increment:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE of 0")
        if self._send_window + increment > WINDOW_MAX:
            raise PeerFaultError(ErrorCode.FLOW_CONTROL_ERROR, "connection window overflow")
        self._send_window += increment
        self._window_granted += increment

    def _out_stream(self, stream_id: int) -> OutStream | None:
        """Return the sending half of an open stream.

        Raises:
            PeerFaultError: the stream was never opened.
        """
        raise NotImplementedError

    def _frame_rst_stream(self, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise PeerFaultError(ErrorCode.FRAME_SIZE_ERROR, "RST_STREAM is not 4 bytes")
        if not stream_id:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "RST_STREAM on stream 0")
        self._on_reset(stream_id, int.from_bytes(payload, "big"))

    def _on_reset(self, stream_id: int, code: int) -> None:
        raise NotImplementedError

    def _frame_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        if flags & ACK:
            if payload:
                raise PeerFaultError(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS acknowledgement with a payload")
            self._ack()
            return
        if len(payload) % 6:
            raise PeerFaultError(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS is not a multiple of 6 bytes")
        if not self._settings_frames.take(self._clock()):
            raise PeerFaultError(ErrorCode.ENHANCE_YOUR_CALM, "too many SETTINGS")
        values = dict(frames.parse_settings(payload))
        push = values.get(frames.SETTINGS_ENABLE_PUSH, 0)
        if push not in (0, 1):
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, f"ENABLE_PUSH of {push}")
        frame_max = values.get(frames.SETTINGS_MAX_FRAME_SIZE, self._peer_frame_max)
        if not FRAME_BYTES_DEFAULT <= frame_max <= FRAME_BYTES_LARGEST:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, f"MAX_FRAME_SIZE of {frame_max}")
        window = values.get(frames.SETTINGS_INITIAL_WINDOW_SIZE, self._peer_window)
        if window > WINDOW_MAX:
            raise PeerFaultError(ErrorCode.FLOW_CONTROL_ERROR, f"INITIAL_WINDOW_SIZE of {window}")
        self._peer_frame_max = min(frame_max, FRAME_BYTES_SENT_MAX)
        delta = window - self._peer_window
        self._peer_window = window
        if delta:
            for stream in list(self._streams.values()):
                if isinstance(stream, OutStream):
                    stream.send_window += delta
                    if stream.send_window > WINDOW_MAX:
                        raise PeerFaultError(ErrorCode.FLOW_CONTROL_ERROR, "window overflow")
                    if stream.send_window <= 0:
                        self._ready.pop(stream.stream_id, None)
                    elif stream.buffered_bytes:
                        self._ready[stream.stream_id] = stream
        self._set_fast_max()
        self.greeted = True
        self._on_settings(values)
        self._out.append(frames.SETTINGS_ACK)
        self._update_fast_path()

    def _on_settings(self, values: Mapping[int, int]) -> None:
        """Apply the settings that are specific to the client or server."""

    def _frame_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "PING on a stream")
        if len(payload) != 8:
            raise PeerFaultError(ErrorCode.FRAME_SIZE_ERROR, "PING is not 8 bytes")
        if flags & ACK:
            self._ack()
            self._on_ping_ack(payload)
            return
        self._out.append(frames.ping(payload, ack=True))
        self._on_ping()

    def _on_ping(self) -> None:
        """Enforce the ping rate limits after acknowledging a ping."""

    def _on_ping_ack(self, payload: bytes) -> None:
        """Handle the acknowledgement of one of our pings."""

    def _frame_goaway(self, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if len(payload) < 8:
            raise PeerFaultError(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY is shorter than 8 bytes")
        self._idle_frame()
        self._on_goaway(
            int.from_bytes(payload[:4], "big") & 0x7FFFFFFF, int.from_bytes(payload[4:8], "big"), payload[8:]
        )

    def _on_goaway(self, last_stream_id: int, code: int, debug: bytes) -> None:
        raise NotImplementedError


def _unpad(payload: bytes, minimum: int = 0) -> bytes:
    if not payload or payload[0] > len(payload) - 1 - minimum:
        raise PeerFaultError(ErrorCode.PROTOCOL_ERROR, "padding longer than the frame")
    return payload[1 : len(payload) - payload[0]]
