"""Runs a load in a process of its own, and measures it there."""

from __future__ import annotations

import asyncio
import gc
import inspect
import math
import multiprocessing
import threading
import time
from collections.abc import Callable
from statistics import median
from uuid import uuid4

from tests.bench.load import LoadError
from tests.bench.peers.race import Result
from tests.bench.versions import cpu_seconds
from tests.support.processes import ServerProcess

WARM_UP_SHARE = 0.25
"""The warm-up that precedes a measurement, as a share of its duration."""

STALL_SECONDS = 180.0


class Meter:
    """Counts a load's operations, on any thread, and reports once.

    Attributes:
        endpoint: The server's address.
        name: A new name for the load's topic, group or key.
    """

    def __init__(self, server: ServerProcess, seconds: float, report: Callable[[Result], None]) -> None:
        self.endpoint = server.endpoint
        self.name = uuid4().hex[:8]
        self._server = server.pid
        self._seconds = seconds
        self._report = report
        self._lock = threading.Lock()
        self._count = 0
        self._count_max = math.inf
        self._latencies: list[float] = []
        self._began = self._clocks()
        self._next_phase: Callable[[], None] = self._warm_up
        self._next_phase_at = 0.0

    def expect(self, count: int, *, runs_max: float = math.inf) -> None:
        """Measure from now until this many operations are done, or for the duration of ``runs_max`` runs."""
        self._begin()
        self._count_max = count
        self._next_phase_at = time.monotonic() + runs_max * self._seconds

    def tick(self, count: int = 1) -> None:
        """Count finished operations. The first one begins the warm-up."""
        with self._lock:
            self._count += count
            if self._count >= self._count_max or time.monotonic() >= self._next_phase_at:
                self._next_phase()

    def latency(self, seconds: float) -> None:
        """Count a timed operation. The reported rate is then the inverse of the median."""
        self._latencies.append(seconds)
        self.tick()

    def _clocks(self) -> tuple[float, float, float]:
        return time.monotonic(), time.process_time(), cpu_seconds(self._server)

    def _warm_up(self) -> None:
        self._next_phase = self._begin
        self._next_phase_at = time.monotonic() + WARM_UP_SHARE * self._seconds

    def _begin(self) -> None:
        self._count = 0
        self._latencies.clear()
        self._began = self._clocks()
        self._next_phase = self._end
        self._next_phase_at = time.monotonic() + self._seconds

    def _end(self) -> None:
        self._count_max = math.inf
        self._next_phase_at = math.inf
        seconds, client, server = (end - start for start, end in zip(self._began, self._clocks(), strict=True))
        rate = 1 / median(self._latencies) if self._latencies else self._count / seconds
        self._report(Result(rate, client / seconds, server / seconds))


Load = Callable[[Meter], object]
"""A plain or async function that works until its process is killed."""


def measure(load: Load, server: ServerProcess, seconds: float) -> Result:
    """Run a load in a forked process, which has nothing left to import.

    Raises:
        LoadError: the load failed or stalled.
    """
    receiver, sender = multiprocessing.Pipe(duplex=False)

    def run() -> None:
        gc.freeze()  # no product pays for the modules of the others
        if inspect.iscoroutine(work := load(Meter(server, seconds, sender.send))):
            asyncio.run(work)

    process = multiprocessing.get_context("fork").Process(target=run)
    with sender:
        process.start()
    try:
        if not receiver.poll(STALL_SECONDS):
            raise LoadError(f"no result in {STALL_SECONDS:g} s")
        return receiver.recv()
    except EOFError:
        raise LoadError("the load ended without a result") from None
    finally:
        process.kill()
        process.join()
        receiver.close()
