"""Runs a load in a process of its own, and measures it there."""

from __future__ import annotations

import asyncio
import gc
import inspect
import math
import multiprocessing
import os
import threading
import time
import traceback
from collections.abc import Callable
from statistics import median
from typing import NamedTuple
from uuid import uuid4

import psutil

from tests.bench.load import LoadError, cpu_seconds
from tests.support.processes import ServerProcess

WARM_UP_SHARE = 0.25
"""The warm-up that precedes a measurement, as a share of its duration."""

STALL_SECONDS = 180.0


class Measurement(NamedTuple):
    """Operations per second, the cores that each process kept busy, and the longest wait for a lock."""

    rate: float
    client_cores: float
    server_cores: float
    relay_cores: float = 0
    longest_wait_seconds: float = 0


class Meter:
    """Counts a load's operations, on any thread, and reports once.

    Attributes:
        endpoint: The address of the relay if there is one, and otherwise of the server.
        name: A new name for the load's topic, group or key.
    """

    def __init__(
        self,
        server: ServerProcess,
        seconds: float,
        report: Callable[[Measurement], None],
        relay: ServerProcess | None = None,
    ) -> None:
        self.endpoint = (relay or server).endpoint
        self.name = uuid4().hex[:8]
        self._pids = [server.pid, relay.pid] if relay else [server.pid]
        self._seconds = seconds
        self._report = report
        self._lock = threading.Lock()
        self._count = 0
        self._count_max = math.inf
        self._latencies: list[float] = []
        self._waiting_since: dict[object, float] = {}
        self._longest_wait = 0.0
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

    def begin_wait(self, contender: object) -> None:
        """Record that a contender asks for a lock. Its wait counts even if it never gets the lock."""
        with self._lock:
            self._waiting_since[contender] = time.monotonic()

    def end_wait(self, contender: object) -> None:
        """Record that a contender has got the lock."""
        with self._lock:
            self._record_wait(self._waiting_since.pop(contender))

    def _record_wait(self, since: float) -> None:
        self._longest_wait = max(self._longest_wait, time.monotonic() - since)

    def _clocks(self) -> tuple[float, ...]:
        return time.monotonic(), time.process_time(), *map(cpu_seconds, self._pids)

    def _warm_up(self) -> None:
        self._next_phase = self._begin
        self._next_phase_at = time.monotonic() + WARM_UP_SHARE * self._seconds

    def _begin(self) -> None:
        self._count = 0
        self._latencies.clear()
        self._waiting_since = dict.fromkeys(self._waiting_since, time.monotonic())
        self._longest_wait = 0.0
        self._began = self._clocks()
        self._next_phase = self._end
        self._next_phase_at = time.monotonic() + self._seconds

    def _end(self) -> None:
        self._count_max = math.inf
        self._next_phase_at = math.inf
        for since in self._waiting_since.values():
            self._record_wait(since)
        seconds, *cpu_times = (end - start for start, end in zip(self._began, self._clocks(), strict=True))
        rate = 1 / median(self._latencies) if self._latencies else self._count / seconds
        cores = [cpu_time / seconds for cpu_time in cpu_times]
        self._report(Measurement(rate, *cores, longest_wait_seconds=self._longest_wait))


Load = Callable[[Meter], object]
"""A plain or async function that works until its process is killed."""


def measure(load: Load, server: ServerProcess, seconds: float, relay: ServerProcess | None = None) -> Measurement:
    """Run a load in a forked process, which has nothing left to import.

    Raises:
        LoadError: the load failed, stalled, or bypassed the relay.
    """
    receiver, sender = multiprocessing.Pipe(duplex=False)

    def run() -> None:
        # Exclude the loaded modules from garbage collection, so that no product is slowed down by the others' objects.
        gc.freeze()
        try:
            if inspect.iscoroutine(work := load(Meter(server, seconds, sender.send, relay))):
                asyncio.run(work)
        except Exception:
            traceback.print_exc()
            os._exit(1)  # A normal exit would wait for the load's other threads, which would still report a result.

    process = multiprocessing.get_context("fork").Process(target=run)
    with sender:
        process.start()
    try:
        if not receiver.poll(STALL_SECONDS):
            raise LoadError(f"no result in {STALL_SECONDS:g} s")
        result = receiver.recv()
        if relay and server.port in _remote_ports(process.pid):
            raise LoadError("a client has bypassed the relay, and is connected directly to its server")
        return result
    except EOFError:
        raise LoadError("the load ended without a result") from None
    finally:
        process.kill()
        process.join()
        receiver.close()


def _remote_ports(pid: int) -> set[int]:
    return {connection.raddr.port for connection in psutil.Process(pid).net_connections("tcp") if connection.raddr}
