"""Runs one row at one size, on a new simulated member. ``seams.install`` must have been called."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import tracemalloc
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple, TypeVar
from unittest.mock import patch

from kvserver.errors import Code
from kvserver.storage import WalOptions
from recipes import Client, ClientError, Service
from tests.bench.calls import Profiler, Work
from tests.bench.growth.row import Operation, Row
from tests.campaigns.engine_model import seams
from tests.campaigns.engine_model.world import Process, World

T = TypeVar("T")

TTL_SECONDS = 3600

USER = "shop"
PASSWORD = "simulated"

SETTLE_SECONDS = 0.1
"""The virtual time for which a count goes on after its operation, to include the work in the background."""

TRIAL_SECONDS_MAX = 600

WAL_OPTIONS = WalOptions(segment_bytes=128 * 1024, zero_ahead_bytes=4096)
"""The model test's segments fill every few writes, which adds calls. The server's would take 128 MiB in each trial."""

_finished: list[Trial] = []
"""Kept, because the finalizers of a simulated process must never run."""


class Cost(NamedTuple):
    """The work of each side, in calls or bytes, and the library's requests."""

    library: int
    server: int
    requests: int


class AllocationProfiler(Profiler):
    """Counts the bytes that Python allocates, as the rise in memory between each call or return and the next."""

    _bytes = 0

    def _record(self, frame: FrameType, event: str, argument: object) -> None:
        self._bytes += tracemalloc.get_traced_memory()[1]
        super()._record(frame, event, argument)
        tracemalloc.clear_traces()

    def take(self) -> Work:
        """Return the work since the last call, with bytes in place of calls."""
        allocated, self._bytes = self._bytes, 0
        return super().take()._replace(calls=allocated)


@contextmanager
def recorded_denials() -> Iterator[list[ClientError]]:
    """Yield the list of denied requests. The library tolerates some, and a row would then count too little work."""
    denials: list[ClientError] = []
    initialize = ClientError.__init__

    def record(error: ClientError, *args: Any, **options: Any) -> None:
        initialize(error, *args, **options)
        # Ignore one expected denial: a client that watches an empty range tries to read an arbitrary key, which it
        # later uses to recognize the store.
        if error.code == Code.PERMISSION_DENIED and "may not read all keys" not in error.message:
            denials.append(error)

    with patch.object(ClientError, "__init__", record):
        yield denials


class Trial:
    """A member, the process that is measured, and another process whose work is not counted.

    Both processes act as a user whose role may read and write only the keys under ``prefixes``.

    Attributes:
        client: The client of the measured process.
        other: The client of the other process, for use in :meth:`elsewhere`.
        root: The other process's client for changes to users and roles.
        folder: A temporary directory, which all trials share.
    """

    def __init__(self, row: Row, prefixes: Sequence[str], folder: Path) -> None:
        self.folder = folder
        self._row = row
        self._prefixes = prefixes
        self._world = World(seed=0)
        with patch("tests.support.member.OPTIONS", WAL_OPTIONS):
            network = seams.enter(self._world)
        self.endpoint = network.endpoints[0]
        self.client = Client(self.endpoint, user=USER, password=PASSWORD)
        self.other = Client(self.endpoint, user=USER, password=PASSWORD)
        self.root = Client(self.endpoint, user="root", password=PASSWORD)
        self._member = network.member
        self._measured = Process(self._world, "measured")
        self._other = Process(self._world, "other")
        self._opened = AsyncExitStack()
        self._profilers: dict[Process, Profiler] = {}
        self._swap_module_state = self._world.on_switch
        self._world.on_switch = self._switch

    def service(self) -> Service:
        """Return a new service of the measured process."""
        return Service("shop", endpoints=self.endpoint, ttl=TTL_SECONDS)

    async def enter(self, manager: AbstractAsyncContextManager[T]) -> T:
        """Open something for the rest of the trial."""
        return await self._opened.enter_async_context(manager)

    async def elsewhere(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run a coroutine in the other process."""
        done = asyncio.Event()
        task = self._other.spawn(work)
        task.add_done_callback(lambda _: done.set())
        await done.wait()
        task.result()

    def run(self, size: int) -> Cost:
        """Return the cost of the row's operation."""
        _finished.append(self)
        task = self._measured.spawn(self._measure(size))
        with recorded_denials() as denials:
            self._world.run(task)
        assert not denials, denials
        assert not self._world.errors, self._world.errors
        return task.result()

    async def _measure(self, size: int) -> Cost:
        async with asyncio.timeout(TRIAL_SECONDS_MAX):
            await self.elsewhere(self._enable_authentication())
            # Services read their login from the environment, of which each simulated process has its own.
            os.environ["KVCTL_USER"] = f"{USER}:{PASSWORD}"
            await self.client.get(self._prefixes[0])
            await self.elsewhere(self.other.get(self._prefixes[0]))
            operation = await self._row.prepare(self, size)
            await asyncio.sleep(SETTLE_SECONDS)
            costs = [await self._count(operation) for _ in range(self._row.repeats)]
        return Cost(*map(min, zip(*costs, strict=True)))

    async def _enable_authentication(self) -> None:
        auth = self.root.auth
        for name in ("root", USER):
            await auth.add_user(name, PASSWORD)
            await auth.add_role(name)
            await auth.grant_role(name, name)
        for prefix in self._prefixes:
            await auth.grant_permission(USER, "readwrite", prefix, prefix=True)
        await auth.enable()

    async def _count(self, operation: Operation) -> Cost:
        create = AllocationProfiler if self._row.counts_bytes else Profiler
        server, library = create(), create()
        self._profilers = {self._member: server, self._measured: library}
        if self._row.counts_bytes:
            tracemalloc.start()
        sys.setprofile(library._record)
        try:
            await operation()
            await asyncio.sleep(SETTLE_SECONDS)
        finally:
            sys.setprofile(None)
            threading.setprofile(None)
            tracemalloc.stop()
            self._profilers = {}
        assert not self._measured.threads, "a thread's work would not be counted: use async handlers"
        work = library.take()
        return Cost(work.calls, server.take().calls, work.requests)

    def _switch(self, old: Process, new: Process) -> None:
        """Charge the following work to the process that runs next."""
        sys.setprofile(None)
        self._swap_module_state(old, new)
        if new in self._profilers:
            tracemalloc.clear_traces()
            sys.setprofile(self._profilers[new]._record)
