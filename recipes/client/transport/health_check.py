"""Detects an unresponsive server long before calls reach their deadlines.

Used only with several endpoints. Once per second the check scans the calls pending on the active connection. It keeps
no per-call state, so it adds no cost to calls.

- A read that has been pending since the last check is hedged: it is also sent to a second server, and the first
  response wins. This covers a hung server, and one that is partitioned from its cluster but has not noticed yet.
- If the second server responds first, or the first misses a ping, the client fails over and later calls go to another
  server. Writes in flight keep waiting on the old connection, since they must not be sent twice.
- A client that only waits for events has no pending call. It pings its server once its lease renewals have left that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from kvserver.wire.client import GrpcConnection, GrpcError, UnaryFuture
from recipes._base.loggers import get_logger
from recipes.errors import ClientError

logger = get_logger("recipes.client.healthcheck")

CHECK_SECONDS = 1.0
"""The interval between checks, which is also the ping timeout."""

HEDGED_READS_MAX = 128
"""The maximum hedged reads per check, so that a cluster that is merely slow does not get double the load."""


class ServerHealthCheck:
    """Checks the active connection once per second.

    Args:
        connect_elsewhere: Returns a connection to a server other than the given connection's.
        metadata: Returns the call metadata.
        leave: Called with a connection to fail over from, and the reason.
        leave_silent: Called with a connection to fail over from because it stopped responding.
    """

    def __init__(
        self,
        connect_elsewhere: Callable[[GrpcConnection], Awaitable[GrpcConnection]],
        metadata: Callable[[], Sequence[tuple[bytes, bytes]]],
        leave: Callable[[GrpcConnection, str], None],
        leave_silent: Callable[[GrpcConnection], None],
    ) -> None:
        self._connect_elsewhere = connect_elsewhere
        self._metadata = metadata
        self._leave = leave
        self._leave_silent = leave_silent
        self._connection: GrpcConnection | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._last_call = 0
        self._bytes_received = 0
        self._pinged = False
        self._is_suspected = False
        self._included: dict[UnaryFuture, bool] = {}  # whether the call was pending at the last check
        self._hedged_reads: set[asyncio.Task[None]] = set()

    def follow(self, connection: GrpcConnection) -> None:
        """Monitor this connection instead of the previous one."""
        self.stop()
        self._connection = connection
        self._last_call = 0
        self._bytes_received = connection.bytes_received
        self._pinged = False
        self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check)

    def include(self, call: UnaryFuture) -> None:
        """Also monitor a call on another connection to the same server."""
        if self._timer is not None:
            self._included[call] = False

    def suspect(self) -> None:
        """Ping the server even without a pending call, until it responds. Safe on any thread."""
        self._is_suspected = True

    def stop(self) -> None:
        """Stop monitoring."""
        self._is_suspected = False
        self._included = {}
        self._connection = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def close(self) -> None:
        """Stop monitoring and cancel pending hedged reads."""
        self.stop()
        tasks = list(self._hedged_reads)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _check(self) -> None:
        connection = self._connection
        if connection is None or connection.closed:
            self._timer = None
            return
        self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check)
        included = [call for call, is_old in self._included.items() if is_old and not call.done()]
        self._included = {call: True for call in self._included if not call.done()}
        waiting = connection.unanswered(self._last_call) + included
        self._last_call = connection.last_call
        is_silent = connection.bytes_received == self._bytes_received
        self._bytes_received = connection.bytes_received
        was_pinged = self._pinged
        self._pinged = False
        if not is_silent:
            self._is_suspected = False
        if not waiting and not self._is_suspected:
            return
        if is_silent and was_pinged:
            waiting = [*connection.unanswered(connection.last_call), *self._included]
            self.stop()
            self._leave_silent(connection)
        elif is_silent:
            self._pinged = connection.probe()
        reads = [call for call in waiting if call.request is not None]
        if reads:
            task = asyncio.get_running_loop().create_task(self._hedge(connection, reads[:HEDGED_READS_MAX]))
            self._hedged_reads.add(task)
            task.add_done_callback(self._hedged_reads.discard)

    async def _hedge(self, slow: GrpcConnection, reads: Sequence[UnaryFuture]) -> None:
        try:
            other = await self._connect_elsewhere(slow)
        except (ClientError, GrpcError) as error:
            logger.debug("no second server for hedged reads: %s", error)
            return
        now = asyncio.get_running_loop().time()
        for read in reads:
            request = read.request
            deadline = read.deadline
            if read.done() or request is None or deadline is None or deadline <= now:
                continue
            read.request = None  # hedge each read only once
            second = other.unary(*request, timeout_seconds=deadline - now, metadata=self._metadata())
            second.add_done_callback(_HedgedRead(read, slow, self._leave))


class _HedgedRead:
    """Completes a read with the hedged response if that arrives first."""

    __slots__ = ("_leave", "_read", "_slow")

    def __init__(self, read: UnaryFuture, slow: GrpcConnection, leave: Callable[[GrpcConnection, str], None]) -> None:
        self._read = read
        self._slow = slow
        self._leave = leave

    def __call__(self, second: asyncio.Future[bytes]) -> None:
        if second.cancelled() or second.exception() is not None or self._read.done():
            return
        self._read.answer(second.result())
        self._leave(self._slow, "another server responded first")
