"""What the soaks observe of a running cluster: progress, alarms and hashes."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from recipes import Client, CompactedError
from tests.campaigns.storage_soak.record import Record
from tests.kvserver.cluster.machines import JoiningProcess, Machines

PATIENCE_SECONDS = 120.0
"""So long without progress is a stall."""

POLL_SECONDS = 0.1

WHILE_FULL = 3
"""So many locks and registrations have to succeed on the full store, and so many writes have to be rejected."""


class StalledError(Exception):
    """The soak cannot go on."""


async def until(condition: Callable[[], Any], failure: str, progress: Callable[[], int] = int) -> None:
    """Wait for a condition, for as long as ``progress`` keeps changing."""
    last, since = progress(), time.monotonic()
    while not (await met if inspect.isawaitable(met := condition()) else met):
        if progress() != last:
            last, since = progress(), time.monotonic()
        if time.monotonic() - since > PATIENCE_SECONDS:
            raise StalledError(failure)
        await asyncio.sleep(POLL_SECONDS)


@asynccontextmanager
async def running(*loops: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run loops beside the body; one that fails cancels the body."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(loop) for loop in loops]
        yield
        for task in tasks:
            task.cancel()


class Cluster:
    """The members, a client that waits out their outages, and the record of what was seen."""

    def __init__(self, machines: Machines, kv: Client, record: Record) -> None:
        self.machines = machines
        self.kv = kv
        self._record = record

    async def count_more(self, more: int, *names: str) -> None:
        """Wait until each of the named things has happened ``more`` times."""
        counts = self._record.counts
        for name, goal in [(name, counts[name] + more) for name in names]:
            await until(lambda: counts[name] >= goal, f"no more {name}")  # noqa: B023 - awaited in the loop

    async def restart(self, machine: JoiningProcess, end: Callable[[], int], name: str) -> None:
        """End a member, start it again, and wait until it serves."""
        await asyncio.to_thread(end)
        machine.start(wait=False)
        await until(lambda: asyncio.to_thread(_serves, machine), f"{machine.name} did not come back")
        self._record.counts[name] += 1

    async def wait_for_no_alarm(self) -> None:
        """Wait until the alarm has cleared."""

        async def has_no_alarm() -> bool:
            return not await self.kv.maintenance.alarms()

        await until(has_no_alarm, "the alarm did not clear")

    async def compare_hashes(self) -> None:
        """Record an error if the members' hashes differ."""
        await until(self._hashes_compared, "the members did not compact alike")

    async def _hashes_compared(self) -> bool:
        """Compare the members' hashes; return False if a compaction or a lagging member prevented that."""
        maintenance = self.kv.maintenance
        revision = (await self.kv.range("none")).revision
        urls = [machine.client_url for machine in self.machines]
        if min([(await maintenance.status(url)).revision for url in urls]) < revision:
            return False
        try:
            hashes = await asyncio.gather(*(maintenance.hash_kv(url, revision=revision) for url in urls))
        except CompactedError:
            return False
        if len({found.compact_revision for found in hashes}) > 1:
            return False
        if len(set(hashes)) > 1:
            self._record.errors.append(f"diverged: {hashes}")
        self._record.counts["hash comparisons"] += 1
        return True


def check_running(machine: JoiningProcess) -> None:
    """Raise :class:`StalledError` if a member has exited."""
    if not machine.is_running:
        raise StalledError(f"{machine.name} exited with {machine.returncode}:\n{machine.log_tail()}")


def _serves(machine: JoiningProcess) -> bool:
    """Return whether a member serves reads; its ``/health`` also reports the alarm."""
    check_running(machine)
    try:
        return bool(machine.request("/health?exclude=NOSPACE")["health"] == "true")
    except OSError:
        return False
