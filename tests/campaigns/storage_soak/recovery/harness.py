"""What the phases of the recovery soak share: the cluster, the applications, and the acknowledged keys."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random

from recipes import Client
from tests.campaigns.storage_soak.cluster import WHILE_FULL, Cluster, StalledError, running, until
from tests.campaigns.storage_soak.load import Load, checksum
from tests.campaigns.storage_soak.record import Record


class Harness:
    """The state that lasts across the phases on one cluster.

    Attributes:
        cluster: The members.
        kv: The applications' client.
        record: The evidence; its budget is the quota or the size of a volume.
        rng: The seeded source of values and victims.
        load: Counts attempts, and runs the locks and registrations.
    """

    def __init__(self, cluster: Cluster, kv: Client, record: Record, seed: int) -> None:
        self.cluster = cluster
        self.kv = kv
        self.record = record
        self.rng = Random(seed)
        self.load = Load(kv, record, seed)
        self._keys: dict[str, set[bytes]] = {}
        """The checksums that a key may have: of its last acknowledged value, and of later ones with unknown outcome."""

    async def put(self, key: str, size: int) -> bool | None:
        """Write a random value. Return True after a success, False if it was rejected, None after an outage."""
        value = self.rng.randbytes(size)
        outcome = await self.load.attempt("puts", self.kv.put(key, value))
        if outcome:
            self._keys[key] = {checksum(value)}
        elif outcome is None and key in self._keys:
            self._keys[key].add(checksum(value))
        return outcome

    async def delete(self, prefix: str) -> None:
        """Delete the keys under a prefix."""
        await until(lambda: self.load.attempt("deletes", self.kv.delete(prefix, prefix=True)), "deletes fail")
        self._keys = {key: checksums for key, checksums in self._keys.items() if not key.startswith(prefix)}

    async def check_keys(self) -> None:
        """Record an error if an acknowledged key is missing or has another value."""
        stored = {found.key: checksum(found.value) async for found in self.cluster.kv.scan("")}
        if lost := [key for key, checksums in self._keys.items() if stored.get(key) not in checksums]:
            self.record.errors.append(f"lost: {len(lost)} acknowledged keys, such as {lost[0]}")

    async def fill(self, write: Callable[[], Awaitable[bool | None]]) -> None:
        """Repeat a write until the store rejects it and has raised the alarm."""

        async def is_full() -> bool:
            # This many writes are enough to fill the store, because an average write has several kilobytes.
            for _ in range(self.record.budget // 1000):
                outcome = await write()
                if not outcome:
                    return outcome is False and bool(await self.cluster.kv.maintenance.alarms())
            raise StalledError("the store accepted several times its quota")

        await until(is_full, "the store did not fill up")

    @asynccontextmanager
    async def coordinating(self) -> AsyncIterator[None]:
        """Take locks and register beside the body. None of that may be rejected."""
        async with running(*self.load.coordination_loops()):
            await self.cluster.count_more(1, "locks", "registrations")
            yield

    async def check_coordination(self) -> None:
        """Wait until further locks and registrations have succeeded."""
        await self.cluster.count_more(WHILE_FULL, "locks", "registrations")
