"""Time slices for requests, so that lease renewals and Raft messages never wait behind a burst of other work.

Requests are handled as they are read, until they have used one slice. Further ones are parsed and deferred, in order,
on their connection; only calls of urgent methods go on. The next iteration of the event loop reads all sockets again,
and gives one slice to new requests and one to the deferred ones, round robin by connection. So a client without a
backlog usually does not wait for those that have one.

Deferred requests are bounded twice. The shell stops reading from a connection that has too many. Above the limit for
all connections, or a connection's peak limit, the oldest are handled immediately.

Sans-I/O: the clock is injected, and the shell schedules :meth:`Scheduler.run`.

A slice lasts 10 ms. A deferred request is not executed if it is cancelled, or if its ``grpc-timeout`` passes while it
waits. The latency metrics do not include this wait.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Protocol

from kvserver.limits import WIRE_DEFERRED_CALLS_PER_TURN, WIRE_SLICE_SECONDS


class Deferring(Protocol):
    """A connection that may have deferred requests."""

    @property
    def deferred_bytes(self) -> int:
        """The memory of the connection's deferred requests; 0 if there are none."""

    def run_deferred(self, count: int) -> None:
        """Handle up to ``count`` deferred requests, oldest first."""


class Scheduler:
    """Shares the event loop's time among the requests of all connections.

    Args:
        clock: returns monotonic seconds.
        bytes_max: the limit on the deferred requests of all connections.
        wake: asks for one call of :meth:`run` in the next iteration of the event loop.
    """

    __slots__ = ("_bytes", "_bytes_max", "_clock", "_is_awake", "_waiting", "_wake", "seconds_left")

    def __init__(self, clock: Callable[[], float], bytes_max: int, wake: Callable[[], object]) -> None:
        self._clock = clock
        self._bytes_max = bytes_max
        self._wake = wake
        self._is_awake = False
        self._waiting: OrderedDict[Deferring, int] = OrderedDict()
        """The connections in the order of their turns, with their share of ``_bytes``."""
        self._bytes = 0
        self.seconds_left = WIRE_SLICE_SECONDS
        """What remains of the slice for new requests. It is renewed once half is spent: light load then needs few
        callbacks, and a short batch is never split, which would also split its write to the log."""

    def charge(self, seconds: float) -> None:
        """Record time spent on new requests."""
        self.seconds_left -= seconds
        if self.seconds_left <= WIRE_SLICE_SECONDS / 2:
            self._run_soon()

    def add(self, connection: Deferring) -> None:
        """Record that a connection has deferred more requests."""
        self._count(connection)
        while self._bytes > self._bytes_max:
            self._take_turn()
        self._run_soon()

    def run(self) -> None:
        """Handle deferred requests for one slice, and renew the slice for new ones."""
        self._is_awake = False
        self.seconds_left = WIRE_SLICE_SECONDS
        until = self._clock() + WIRE_SLICE_SECONDS
        while self._waiting:
            if self._clock() >= until:
                self._run_soon()
                return
            self._take_turn()

    def _run_soon(self) -> None:
        if not self._is_awake:
            self._is_awake = True
            self._wake()

    def _take_turn(self) -> None:
        connection, size = self._waiting.popitem(last=False)
        self._bytes -= size
        connection.run_deferred(WIRE_DEFERRED_CALLS_PER_TURN)
        if connection.deferred_bytes:
            self._count(connection)

    def _count(self, connection: Deferring) -> None:
        self._bytes += connection.deferred_bytes - self._waiting.get(connection, 0)
        self._waiting[connection] = connection.deferred_bytes
