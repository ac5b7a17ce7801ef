"""Three members with a small budget and no operator, under a load that writes many times that budget.

The soak has three equal thirds, measured in bytes written, so that their peaks are comparable. In each, one member
restarts cleanly under load, a producer fills the store, another member is killed while it is full, and a worker drains
the queue. The third member never restarts, since a restart would hide a memory leak.
"""

from __future__ import annotations

import asyncio
import inspect
import time
import traceback
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from recipes import Client, CompactedError, Queue
from tests.campaigns.soak.campaign import memory_mib
from tests.campaigns.storage_soak.load import NEWS, ORDERS, RUNAWAY, Load
from tests.campaigns.storage_soak.record import MIB, THIRDS, Record
from tests.cluster.machines import JoiningProcess, Machines, context_of

PATIENCE_SECONDS = 120.0
"""So long without progress is a stall."""

POLL_SECONDS = 0.1
SAMPLE_SECONDS = 0.25

WHILE_FULL = 3
"""So many locks and registrations have to succeed on the full store, and so many runaway puts have to be rejected."""


class StalledError(Exception):
    """The soak cannot go on."""


def disk_bytes(directory: Path) -> int:
    """Return the space that a directory takes, preallocated blocks included."""
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # an old segment or snapshot
            total += path.stat().st_blocks * 512
    return total


class Soak:
    """One soak.

    Args:
        directory: For the members' data and logs.
        budget: Their ``--quota-backend-bytes``.
        times: How many budgets are written.
        seed: Of the values.
    """

    def __init__(self, directory: Path, budget: int, times: int = 50, seed: int = 1) -> None:
        self._machines = Machines(directory, args=[f"--quota-backend-bytes={budget}"])
        self._record = Record(budget)
        self._bytes = times * budget
        self._seed = seed
        self._third = 0

    def run(self) -> Record:
        """Run to the end or to the first stall or exception, and return the evidence."""
        with self._machines:
            try:
                asyncio.run(self._run())
            except* Exception as errors:
                self._record.errors.append("".join(traceback.format_exception(errors)))
        return self._record

    async def _run(self) -> None:
        tls = context_of(self._machines["m1"].admin_env())
        endpoints = [machine.client_url for machine in self._machines]
        async with Client(endpoints, tls=tls) as kv, Client(endpoints, tls=tls, timeout=PATIENCE_SECONDS) as self._kv:
            self._load = Load(kv, self._record, self._seed)
            async with _running(self._measure(), *self._load.loops()):
                for self._third in range(THIRDS):
                    await self._run_third()
                self._load.paused = True
                await self._until(lambda: not any(self._record.unread.values()), "acknowledged values did not arrive")
                await self._until(self._hashes_compared, "the members did not compact alike")

    async def _run_third(self) -> None:
        stopped, killed = (self._machines[name] for name in (("m1", "m2"), ("m2", "m1"))[self._third % 2])
        await self._write_until(0.3)
        await self._restart(stopped, stopped.stop, "clean restarts")
        await self._write_until(0.6)
        full = asyncio.Event()
        async with _running(self._load.run_away(full)):
            await self._until(
                full.is_set, "the runaway producer was not rejected", lambda: self._record.counts[RUNAWAY]
            )
            await self._survive_full_store()
            await self._restart(killed, killed.kill, "kills")
            await self._survive_full_store()
            await self._until(self._hashes_compared, "the members did not compact alike")
        async with _running(self._load.work(RUNAWAY)):
            await self._until(self._is_drained, "the full queue was not drained", self._record.unread[RUNAWAY].__len__)
        await self._until(self._has_no_alarm, "the alarm did not clear")
        self._record.counts["alarms raised and cleared"] += 1
        await self._write_until(1)

    async def _until(self, condition: Callable[[], Any], failure: str, progress: Callable[[], int] = int) -> None:
        """Wait for a condition, for as long as ``progress`` keeps changing."""
        last, since = progress(), time.monotonic()
        while not (await met if inspect.isawaitable(met := condition()) else met):
            if progress() != last:
                last, since = progress(), time.monotonic()
            if time.monotonic() - since > PATIENCE_SECONDS:
                raise StalledError(failure)
            await asyncio.sleep(POLL_SECONDS)

    async def _write_until(self, part: float) -> None:
        """Wait until a part of this third is written, and every application has made progress."""
        goal = self._bytes * (self._third + part) / THIRDS
        await self._until(lambda: self._record.written >= goal, "nothing is written", lambda: self._record.written)
        await self._count_more(1, "locks", "registrations", ORDERS, NEWS)

    async def _count_more(self, more: int, *names: str) -> None:
        counts = self._record.counts
        for name, goal in [(name, counts[name] + more) for name in names]:
            await self._until(lambda: counts[name] >= goal, f"no more {name}")  # noqa: B023 - awaited in the loop

    async def _survive_full_store(self) -> None:
        await self._until(self._kv.maintenance.alarms, "the full store raised no alarm")
        await self._count_more(WHILE_FULL, "locks", "registrations", f"{RUNAWAY} rejected")

    async def _restart(self, machine: JoiningProcess, end: Callable[[], int], name: str) -> None:
        await asyncio.to_thread(end)
        machine.start(wait=False)
        await self._until(lambda: asyncio.to_thread(_serves, machine), f"{machine.name} did not come back")
        self._record.counts[name] += 1

    async def _is_drained(self) -> bool:
        stats = await Queue(self._kv, RUNAWAY).stats()
        return not stats.ready + stats.delayed

    async def _has_no_alarm(self) -> bool:
        return not await self._kv.maintenance.alarms()

    async def _hashes_compared(self) -> bool:
        """Compare the members' hashes; return False if a compaction or a lagging member prevented that."""
        revision = (await self._kv.range("none")).revision
        urls = [machine.client_url for machine in self._machines]
        if min([(await self._kv.maintenance.status(url)).revision for url in urls]) < revision:
            return False
        try:
            hashes = await asyncio.gather(*(self._kv.maintenance.hash_kv(url, revision=revision) for url in urls))
        except CompactedError:
            return False
        if len({found.compact_revision for found in hashes}) > 1:
            return False
        if len(set(hashes)) > 1:
            self._record.errors.append(f"diverged: {hashes}")
        self._record.counts["hash comparisons"] += 1
        return True

    async def _measure(self) -> None:
        while True:
            for machine in self._machines:
                self._record.sample(machine.name, "RSS", self._third, int(memory_mib(machine.pid) * MIB))
                self._record.sample(machine.name, "disk", self._third, disk_bytes(machine.data_dir))
            await asyncio.sleep(SAMPLE_SECONDS)


def _serves(machine: JoiningProcess) -> bool:
    """Return whether a member serves reads; its ``/health`` also reports the alarm."""
    if not machine.is_running:
        raise StalledError(f"{machine.name} exited with {machine.returncode}:\n{machine.log_tail()}")
    try:
        return bool(machine.request("/health?exclude=NOSPACE")["health"] == "true")
    except OSError:
        return False


@asynccontextmanager
async def _running(*loops: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run loops beside the body; one that fails cancels the body."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(loop) for loop in loops]
        yield
        for task in tasks:
            task.cancel()
