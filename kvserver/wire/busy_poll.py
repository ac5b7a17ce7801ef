"""Busy polling: keeps the event loop awake briefly while a fast client sends its next request.

A sequential client sends its next request within microseconds of a response. If the loop sleeps in between, the wakeup
costs more than the request: busy polling gives a single client 2.5 times the read throughput. So after a response to a
connection that has been this fast, the loop polls without sleeping for at most
:data:`~kvserver.limits.BUSY_POLL_SECONDS`. Unsuccessful polls turn this off when the client slows down. It is also off
while several connections are busy, because requests that accumulate during a sleep are batched, which is cheaper.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvserver.limits import BUSY_POLL_CREDIT_MAX, BUSY_POLL_GAP_SECONDS, BUSY_POLL_SECONDS


class BusyPoller:
    """Decides after each response whether to busy-poll. Hot path: two calls per request (benchmark ``range 1x1``)."""

    __slots__ = ("_clock", "_credit", "_loop", "_polling", "_responded_at", "_until", "last")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self.last: object = None
        """The connection that got the last response; None while several are busy."""
        self._responded_at = 0.0
        self._credit = 0
        """Polling is on while positive: each fast request adds one, and each unsuccessful poll costs more."""
        self._until = 0.0
        self._polling = False

    def arrived(self) -> None:
        """Record that data arrived on the connection that got the last response."""
        if self._credit < BUSY_POLL_CREDIT_MAX and self._clock() - self._responded_at < BUSY_POLL_GAP_SECONDS:
            self._credit += 1
        self._until = 0.0

    def responded(self, connection: object) -> None:
        """Record a write to a connection."""
        now = self._responded_at = self._clock()
        if connection is not self.last:
            self.last = connection
            self._credit = 0
        elif self._credit > 0:
            self._until = now + BUSY_POLL_SECONDS
            if not self._polling:
                self._polling = True
                if self._loop is None:
                    self._loop = asyncio.get_running_loop()
                self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        """Force another loop iteration, which polls the sockets, until the request arrives or time runs out."""
        if self._until:
            if self._clock() < self._until:
                assert self._loop is not None
                self._loop.call_soon(self._poll)
                return
            self._until = 0.0
            self._credit -= BUSY_POLL_CREDIT_MAX // 2
        self._polling = False
