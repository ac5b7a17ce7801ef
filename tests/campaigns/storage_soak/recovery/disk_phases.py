"""Two ways to fill the members' volumes, while the quota is far away."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tests.campaigns.storage_soak.cluster import POLL_SECONDS, StalledError, check_running, running, until
from tests.campaigns.storage_soak.recovery.harness import Harness
from tests.campaigns.storage_soak.recovery.volumes import take_free_space

VOLUMES_WRITTEN = 3
WRITES_PER_VOLUME = 200


async def history(harness: Harness) -> None:
    """A program overwrites four keys with several times the size of a volume."""
    size = min(harness.record.budget // WRITES_PER_VOLUME, 1_000_000)

    async def put(key: str) -> bool | None:
        for machine in harness.cluster.machines:
            check_running(machine)
        return await harness.put(key, size)

    async with harness.coordinating():
        for number in range(VOLUMES_WRITTEN * harness.record.budget // size):
            await until(partial(put, f"status/{number % 4}"), "history stopped the writes")
        await harness.check_coordination()


async def foreign_file(harness: Harness) -> None:
    """Another program fills one member's volume, then all. Once writes fail, it deletes its files."""
    files = [machine.data_dir.with_name("foreign") for machine in harness.cluster.machines]
    if len(files) > 1:
        async with running(_keep_full([harness.rng.choice(files)])):
            await _write_until_failure(harness, "one-full/", WRITES_PER_VOLUME // 10)
    async with running(_keep_full(files)):
        if not await _write_until_failure(harness, "all-full/", WRITES_PER_VOLUME):
            raise StalledError("the full disks accepted every write")
    for file in files:
        file.unlink()
    await until(partial(harness.put, "resumed", 10_000), "writes did not resume")
    async with harness.coordinating():
        await harness.check_coordination()


async def _keep_full(files: Sequence[Path]) -> None:
    """Also take the space that the members free."""
    while True:
        for file in files:
            take_free_space(file)
        await asyncio.sleep(POLL_SECONDS / 5)


async def _write_until_failure(harness: Harness, prefix: str, writes: int) -> bool:
    """Write new keys; return whether two of the writes failed."""
    failures = 0
    for number in range(writes):
        if not await harness.put(f"{prefix}{number}", harness.record.budget // WRITES_PER_VOLUME):
            failures += 1
            if failures == 2:
                return True
    return False
