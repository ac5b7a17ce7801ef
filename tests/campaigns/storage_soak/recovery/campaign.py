"""Runs the phases on one cluster, and checks after each that the cluster has recovered without an operator.

Recovered means that no member has exited, the alarm is gone, the store grows again, every acknowledged key has its
value, and the members' hashes agree. No phase compacts, defragments, disarms an alarm or changes a flag.
"""

from __future__ import annotations

import asyncio
import shutil
import time
import traceback
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from recipes import Client
from tests.campaigns.storage_soak.cluster import PATIENCE_SECONDS, Cluster, check_running, until
from tests.campaigns.storage_soak.load import filling_the_store
from tests.campaigns.storage_soak.record import Record
from tests.campaigns.storage_soak.recovery import disk_phases, store_phases
from tests.campaigns.storage_soak.recovery.harness import Harness
from tests.campaigns.storage_soak.recovery.volumes import volume
from tests.kvserver.cluster.machines import Machines, context_of

Phase = Callable[[Harness], Awaitable[None]]

STORE_PHASES: dict[str, Phase] = {
    "plain-keys": store_phases.plain_keys,
    "failing-jobs": store_phases.failing_jobs,
    "dead-letters": store_phases.dead_letters,
    "topic-messages": store_phases.topic_messages,
}
DISK_PHASES: dict[str, Phase] = {"history": disk_phases.history, "foreign-file": disk_phases.foreign_file}

CALL_SECONDS = 2.0
"""The applications' timeout. A write to a full disk may get no response, and is then retried."""


class Recovery:
    """One cluster of the recovery soak.

    Args:
        directory: For the members' data and logs.
        members: The size of the cluster.
        quota: Their ``--quota-backend-bytes``, or 0 for the default.
        disk: The size of each member's own volume, or 0 for none.
        seed: Of the values and the victims.
        report: Gets a line for each phase that has ended.
    """

    def __init__(
        self, directory: Path, members: int, quota: int, disk: int, seed: int, report: Callable[[str], None]
    ) -> None:
        directory.mkdir()
        self._directory = directory
        self._members = members
        self._machines = Machines(directory, members, args=[f"--quota-backend-bytes={quota}"] if quota else [])
        self._record = Record(quota or disk)
        self._disk = disk
        self._seed = seed
        self._report = report

    def run(self, phases: Sequence[str]) -> Record:
        """Run to the end or to the first stall or exception, and return the evidence."""
        with ExitStack() as stack:
            if self._disk:
                self._mount_volumes(stack)
            stack.enter_context(self._machines)
            stack.enter_context(filling_the_store())
            try:
                asyncio.run(self._run(phases))
            except* Exception as errors:
                self._record.errors.append("".join(traceback.format_exception(errors)))
            # Copy the logs, because closing a member deletes its log.
            for machine in self._machines:
                shutil.copy(machine.log_path, machine.log_path.with_suffix(".txt"))
        return self._record

    def _mount_volumes(self, stack: ExitStack) -> None:
        for machine in self._machines:
            path = self._directory / f"{machine.name}-volume"
            stack.enter_context(volume(path, self._disk))
            machine.data_dir = path / "data"

    async def _run(self, phases: Sequence[str]) -> None:
        tls = context_of(self._machines["m1"].admin_env())
        endpoints = [machine.client_url for machine in self._machines]
        async with (
            Client(endpoints, tls=tls, timeout=CALL_SECONDS) as kv,
            Client(endpoints, tls=tls, timeout=PATIENCE_SECONDS) as patient,
        ):
            harness = Harness(Cluster(self._machines, patient, self._record), kv, self._record, self._seed)
            for name in phases:
                began = time.monotonic()
                before = self._record.counts.copy()
                try:
                    await (STORE_PHASES | DISK_PHASES)[name](harness)
                    await _check_recovered(harness, name)
                finally:
                    counts = ", ".join(f"{what} {count}" for what, count in (self._record.counts - before).items())
                    self._report(f"{name} on {self._members}, {time.monotonic() - began:.0f} s: {counts}")


async def _check_recovered(harness: Harness, name: str) -> None:
    for machine in harness.cluster.machines:
        check_running(machine)
    await harness.cluster.wait_for_no_alarm()
    # A new key of this size may not use the quota's reserve, so this put succeeds only if the store has free space
    # again.
    await until(lambda: harness.put(f"after/{name}", 10_000), "the store does not grow again")
    await harness.check_keys()
    await harness.cluster.compare_hashes()
