"""Inbound flow control on a server connection: a stream gets more window unless the request budget holds it back.

The connection's window is always replenished and its socket is still read, so renewals and small calls pass the
requests that wait. But each new stream brings its own initial window. So a connection that is held back is also
*throttled*: a SETTINGS frame shrinks that window until little more than a request's declared length can arrive.

``recv_window`` ignores throttling, because data for the full window may be in flight. The client's view of it is
smaller by the connection's ``_window_cut``.
"""

from __future__ import annotations

from collections.abc import Callable

from kvserver.limits import REQUEST_UNRESERVED_BYTES
from kvserver.request_budget import RequestBudget, Reservation
from kvserver.wire import frames
from kvserver.wire.errors import StreamFaultError
from kvserver.wire.frames import ErrorCode
from kvserver.wire.http2_connection import Http2Connection, OutStream
from kvserver.wire.limits import WireLimits


class InboundStream(OutStream):
    """A stream that also receives: its window, and the reservation of its current request."""

    __slots__ = ("_inbound", "_is_paused", "_reservation", "recv_window", "when_admitted")

    def __init__(self, conn: InboundConnection, stream_id: int) -> None:
        super().__init__(stream_id, conn._peer_window)
        self._inbound = conn
        self._is_paused = False
        self._reservation: Reservation | None = None
        self.recv_window = conn.limits.stream_window_bytes
        self.when_admitted: Callable[[], None] | None = None
        """Handles a request that has fully arrived while it waits."""

    @property
    def is_receiving(self) -> bool:
        """Whether more data is wanted."""
        raise NotImplementedError

    def reject(self) -> None:
        """End the call with "too many requests"."""
        raise NotImplementedError

    @property
    def is_waiting(self) -> bool:
        """Whether the request waits for the budget."""
        return self._reservation is not None and self._reservation.is_waiting

    @property
    def is_held_back(self) -> bool:
        """Whether the client must not get more window."""
        return self._reservation is not None and self._reservation.is_held_back

    def consume_window(self, size: int) -> None:
        """Count a DATA frame.

        Raises:
            StreamFaultError: the client exceeded the window.
        """
        self.recv_window -= size
        if self.recv_window < 0:
            raise StreamFaultError(self.stream_id, ErrorCode.FLOW_CONTROL_ERROR, "stream window exceeded")

    def expect(self, size: int, held_bytes: int) -> None:
        """Record that ``held_bytes`` of a request of ``size`` bytes have arrived. The call may be rejected."""
        conn = self._inbound
        if self._reservation is None and size > REQUEST_UNRESERVED_BYTES:
            self._reservation = Reservation(conn, self._admitted, self.reject)
        if self._reservation is not None:
            conn._requests.update(self._reservation, size, held_bytes)
        if self.is_held_back:
            conn.throttle()
        else:
            self.grant_window()

    def grant_window(self) -> None:
        """Let the client send one window, and also the rest of its request if that is admitted."""
        if self.is_held_back or not self.is_receiving:
            return
        conn = self._inbound
        wanted = 0 if self._is_paused else conn.limits.stream_window_bytes
        reservation = self._reservation
        missing = 0 if reservation is None or reservation.is_waiting else reservation.size - reservation.held_bytes
        window = self.recv_window - conn._window_cut
        increment = missing + wanted - window
        if increment and window <= max(missing, wanted // 2):
            self.recv_window += increment
            conn._out.append(frames.window_update(self.stream_id, increment))
            conn._wake()

    def pause_requests(self, is_paused: bool) -> None:
        """Stop or resume granting window. A paused client may still finish a request that is already admitted."""
        self._is_paused = is_paused
        if not is_paused:
            self.grant_window()

    def _admitted(self) -> None:
        (self.when_admitted or self.grant_window)()

    def submit(self) -> bool:
        """Record that all of the request has arrived; return whether it may be handled now."""
        if self._reservation is not None:
            self._inbound._requests.submit(self._reservation)
        return not self.is_waiting

    @property
    def is_reserved(self) -> bool:
        """Whether the request needs a :meth:`release`."""
        return self._reservation is not None

    def release(self) -> None:
        """Return the request's bytes to the budget. Idempotent."""
        if self._reservation is not None:
            self._inbound._requests.release(self._reservation)
            self._reservation = None
            self.when_admitted = None


class InboundConnection(Http2Connection):
    """The part of a server connection that slows its client down."""

    __slots__ = ("_requests", "_window_cut")

    def __init__(self, limits: WireLimits, clock: Callable[[], float], requests: RequestBudget) -> None:
        super().__init__(limits, clock)
        self._requests = requests
        self._window_cut = 0

    def throttle(self) -> None:
        """Make all but the smallest requests ask for admission. Idempotent."""
        if self._window_cut or self.closing or self.limits.stream_window_bytes <= REQUEST_UNRESERVED_BYTES:
            return
        self._set_initial_window(REQUEST_UNRESERVED_BYTES)
        # The new setting also shrinks the windows of open streams, so grant each of them what it is still entitled to.
        for stream in self._streams.values():
            if isinstance(stream, InboundStream):
                stream.grant_window()

    def _maybe_unthrottle(self) -> None:
        """Restore the initial window once there is room. Call it rarely: clients limit the rate of SETTINGS."""
        if self._window_cut and not self._requests.is_spent:
            self._set_initial_window(self.limits.stream_window_bytes)

    def _set_initial_window(self, size: int) -> None:
        self._window_cut = self.limits.stream_window_bytes - size
        self._expected_acks += 1
        self._out.append(frames.settings([(frames.SETTINGS_INITIAL_WINDOW_SIZE, size)]))
        self._wake()
