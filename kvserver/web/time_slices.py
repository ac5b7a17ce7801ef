"""Time slices for HTTP/1.1 requests and for conversions to JSON, so that Raft never waits for all connections.

Without them, one iteration of the event loop would do some work for every connection, and with thousands of busy
connections it would outlast the election timeout. HTTP/2 requests get their slices from the gRPC server.

Deferred work needs no limit of its own. A connection defers at most one request, a large body keeps its reservation in
the request budget, and a response that awaits its conversion is charged to the response budget.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable

from kvserver.wire.scheduler import Scheduler


class _Deferred:
    """Work that waits for its turn; see ``wire.scheduler.Deferring``."""

    __slots__ = ("_work",)

    deferred_bytes = 0

    def __init__(self, work: Callable[[], None]) -> None:
        self._work = work

    def run_deferred(self, count: int) -> None:
        self._work()


class TimeSlices:
    """Does work immediately while the current slice lasts, and otherwise in later loop iterations, oldest first."""

    def __init__(self) -> None:
        self._scheduler = Scheduler(time.monotonic, sys.maxsize, self._run_soon)

    def submit(self, work: Callable[[], None]) -> None:
        """Do some work, or defer it. It must handle its own exceptions. Hot path (benchmark ``gateway``)."""
        scheduler = self._scheduler
        if scheduler.seconds_left > 0:
            started = time.monotonic()
            work()
            scheduler.charge(time.monotonic() - started)
        else:
            self.defer(work)

    def defer(self, work: Callable[[], None]) -> None:
        """Do some work after all work that is deferred now."""
        self._scheduler.add(_Deferred(work))

    def _run_soon(self) -> None:
        asyncio.get_running_loop().call_soon(self._scheduler.run)
