"""Three members with a small budget and no operator, under a load that writes many times that budget.

The soak has three equal thirds, measured in bytes written, so that their peaks are comparable. In each, one member
restarts cleanly under load, a producer fills the store, another member is killed while it is full, and a worker drains
the queue. The third member never restarts, since a restart would hide a memory leak.
"""

from __future__ import annotations

import asyncio
import traceback
from contextlib import suppress
from pathlib import Path

from recipes import Client, Queue
from tests.campaigns.soak.campaign import memory_mib
from tests.campaigns.storage_soak.cluster import PATIENCE_SECONDS, WHILE_FULL, Cluster, running, until
from tests.campaigns.storage_soak.load import NEWS, ORDERS, RUNAWAY, Load, filling_the_store
from tests.campaigns.storage_soak.record import MIB, THIRDS, Record
from tests.kvserver.cluster.machines import Machines, context_of

SAMPLE_SECONDS = 0.25


def disk_bytes(directory: Path) -> int:
    """Return the space that a directory takes, preallocated blocks included."""
    total = 0
    for path in directory.rglob("*"):
        # The server may delete an old WAL segment or snapshot during the scan.
        with suppress(FileNotFoundError):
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
        with self._machines, filling_the_store():
            try:
                asyncio.run(self._run())
            except* Exception as errors:
                self._record.errors.append("".join(traceback.format_exception(errors)))
        return self._record

    async def _run(self) -> None:
        tls = context_of(self._machines["m1"].admin_env())
        endpoints = [machine.client_url for machine in self._machines]
        async with Client(endpoints, tls=tls) as kv, Client(endpoints, tls=tls, timeout=PATIENCE_SECONDS) as self._kv:
            self._cluster = Cluster(self._machines, self._kv, self._record)
            self._load = Load(kv, self._record, self._seed)
            async with running(self._measure(), *self._load.loops()):
                for self._third in range(THIRDS):
                    await self._run_third()
                self._load.paused = True
                await until(lambda: not any(self._record.unread.values()), "acknowledged values did not arrive")
                await self._cluster.compare_hashes()

    async def _run_third(self) -> None:
        stopped, killed = (self._machines[name] for name in (("m1", "m2"), ("m2", "m1"))[self._third % 2])
        await self._write_until(0.3)
        await self._cluster.restart(stopped, stopped.stop, "clean restarts")
        await self._write_until(0.6)
        full = asyncio.Event()
        async with running(self._load.run_away(full)):
            await until(full.is_set, "the runaway producer was not rejected", lambda: self._record.counts[RUNAWAY])
            await self._survive_full_store()
            await self._cluster.restart(killed, killed.kill, "kills")
            await self._survive_full_store()
            await self._cluster.compare_hashes()
        async with running(self._load.work(RUNAWAY)):
            await until(self._is_drained, "the full queue was not drained", self._record.unread[RUNAWAY].__len__)
        await self._cluster.wait_for_no_alarm()
        self._record.counts["alarms raised and cleared"] += 1
        await self._write_until(1)

    async def _write_until(self, part: float) -> None:
        """Wait until a part of this third is written, and every application has made progress."""
        goal = self._bytes * (self._third + part) / THIRDS
        await until(lambda: self._record.written >= goal, "nothing is written", lambda: self._record.written)
        await self._cluster.count_more(1, "locks", "registrations", ORDERS, NEWS)

    async def _survive_full_store(self) -> None:
        await until(self._kv.maintenance.alarms, "the full store raised no alarm")
        await self._cluster.count_more(WHILE_FULL, "locks", "registrations", f"{RUNAWAY} rejected")

    async def _is_drained(self) -> bool:
        stats = await Queue(self._kv, RUNAWAY).stats()
        return not stats.ready + stats.delayed

    async def _measure(self) -> None:
        while True:
            for machine in self._machines:
                self._record.sample(machine.name, "RSS", self._third, int(memory_mib(machine.pid) * MIB))
                self._record.sample(machine.name, "disk", self._third, disk_bytes(machine.data_dir))
            await asyncio.sleep(SAMPLE_SECONDS)
