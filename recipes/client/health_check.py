"""Noticing that the server in use no longer answers, long before the deadlines of calls pass.

Only for clients that know several servers. Once a second the check examines the calls that wait on the connection in
use; it keeps no record of its own for each call, so calls cost nothing more.

- A read that has waited since the last examination is sent to a second server too, and the first answer counts. This
  helps when the server hangs, and when it was cut off from its cluster and does not know that yet.
- When the second server was faster, or when the first one did not even answer a ping, the client leaves the first one:
  later calls go to another server. Writes that are under way go on waiting there, since they must not be sent twice.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence

from kvserver.wire.client import GrpcConnection, GrpcError, UnaryFuture
from recipes.errors import ClientError

logger = logging.getLogger("recipes.client.healthcheck")

LOOK_SECONDS = 1.0
"""Between two examinations; a ping has to be answered within this time."""

SECOND_READS_MAX = 128
"""Reads sent to a second server at one examination: a cluster that is merely slow must not get its load twice."""


class ServerHealthCheck:
    """Examines the connection in use once a second.

    Args:
        connect_elsewhere: Returns a connection to another server than that of the given connection.
        metadata: Returns the metadata that calls carry.
        leave: Called with a connection that the client should leave, and the reason.
        leave_silent: Called with a connection that the client should leave because nothing comes from it.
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
        self._second_reads: set[asyncio.Task[None]] = set()

    def follow(self, connection: GrpcConnection) -> None:
        """Examine this connection from now on, and no other."""
        self.stop()
        self._connection = connection
        self._last_call = 0
        self._bytes_received = connection.bytes_received
        self._pinged = False
        self._timer = asyncio.get_running_loop().call_later(LOOK_SECONDS, self._look)

    def stop(self) -> None:
        """Examine nothing."""
        self._connection = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def close(self) -> None:
        """Stop, and cancel the reads that are being sent to a second server."""
        self.stop()
        tasks = list(self._second_reads)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def _look(self) -> None:
        connection = self._connection
        if connection is None or connection.closed:
            self._timer = None
            return
        self._timer = asyncio.get_running_loop().call_later(LOOK_SECONDS, self._look)
        waiting = connection.unanswered(self._last_call)
        self._last_call = connection.last_call
        is_silent = connection.bytes_received == self._bytes_received
        self._bytes_received = connection.bytes_received
        was_pinged, self._pinged = self._pinged, False
        if not waiting:
            return
        if is_silent and was_pinged:
            self.stop()
            self._leave_silent(connection)
            waiting = connection.unanswered(connection.last_call)
        elif is_silent:
            self._pinged = connection.probe()
        reads = [call for call in waiting if call.request is not None]
        if reads:
            task = asyncio.get_running_loop().create_task(self._read_elsewhere(connection, reads[:SECOND_READS_MAX]))
            self._second_reads.add(task)
            task.add_done_callback(self._second_reads.discard)

    async def _read_elsewhere(self, slow: GrpcConnection, reads: Sequence[UnaryFuture]) -> None:
        try:
            other = await self._connect_elsewhere(slow)
        except (ClientError, GrpcError) as error:
            logger.debug("no second server for reads that wait: %s", error)
            return
        now = asyncio.get_running_loop().time()
        for read in reads:
            request, deadline = read.request, read.deadline
            if read.done() or request is None or deadline is None or deadline <= now:
                continue
            read.request = None  # a read is sent to a second server once
            second = other.unary(*request, timeout_seconds=deadline - now, metadata=self._metadata())
            second.add_done_callback(_FirstAnswer(read, slow, self._leave))


class _FirstAnswer:
    """Completes a read with the second server's answer, if that comes first."""

    __slots__ = ("_leave", "_read", "_slow")

    def __init__(self, read: UnaryFuture, slow: GrpcConnection, leave: Callable[[GrpcConnection, str], None]) -> None:
        self._read = read
        self._slow = slow
        self._leave = leave

    def __call__(self, second: asyncio.Future[bytes]) -> None:
        if second.cancelled() or second.exception() is not None or self._read.done():
            return
        self._read.answer(second.result())
        self._leave(self._slow, "another server answered sooner")
