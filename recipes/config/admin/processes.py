"""Lists the live processes that read a configuration, each with the worst of its states in the key and its bases.

A process stores a separate report for the key and for each base, and this module joins them. That also works for a
process that has stopped reporting.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from kvserver.errors import Code
from recipes._runtime.denied_requests import if_permitted
from recipes.client.client import Client
from recipes.client.lease_clock import now
from recipes.client.txn import Delete, Get, ModRevision
from recipes.config.keys import readers_prefix, refusals_prefix
from recipes.config.reporting.reports import ConfigRefusal, has_record, read_refusal
from recipes.config.reporting.status import ReaderState, ReaderStatus, Report, process_of, read_reports
from recipes.config.store import ConfigStore
from recipes.config.writing.related import read_each, read_related
from recipes.errors import ClientError, LeaseNotFoundError

LEASE_CHECKS_CONCURRENT_MAX = 50

_BEST_TO_WORST: tuple[ReaderState, ...] = ("current", "canary", "pending", "failed", "rejected")


class Process(NamedTuple):
    """One process's reports, by the key of each of its layers. The requested key comes first."""

    reports: dict[str, Report]

    @property
    def report(self) -> Report:
        """The process's report for the requested key."""
        return next(iter(self.reports.values()))

    @property
    def status(self) -> ReaderStatus:
        """The worst state among the process's layers. If it belongs to another layer, the reason names that layer."""
        key, worst = max(self.reports.items(), key=lambda pair: _BEST_TO_WORST.index(pair[1].status.state))
        if worst is self.report:
            return worst.status
        reason = f"in {key}: {worst.status.rejection}" if worst.status.rejection else f"in {key}"
        return replace(self.report.status, state=worst.status.state, rejection=reason)


class LayerReports(NamedTuple):
    """The reports for one key, from live and dead processes. Some may be missing if ``is_denied``."""

    reports: list[Report]
    refusals: list[ConfigRefusal]
    is_denied: bool


async def read_layer_reports(store: ConfigStore) -> LayerReports:
    """Return the processes' reports for one key. It takes one request, unless a process has rejected a version."""
    reads = [
        Get(store._head, prefix=store._format is None, keys_only=True),
        Get(store._staged, keys_only=True),
        Get(readers_prefix(store.key), prefix=True),
        Get(refusals_prefix(store.key), prefix=True),
    ]
    active, staged, records, rejections = await read_each(store._client, reads)
    if active is None or staged is None or rejections is None:
        return LayerReports([], [], is_denied=True)
    versions = [max((item.mod_revision for item in items), default=0) for items in (active, staged)]
    stored = {process_of(one): item for item in rejections if (one := read_refusal(store.key, item))}
    # Read the rejections again through the store, which removes any secrets from their reasons.
    refusals = await store.refusals() if stored else []
    reports = []
    for report in read_reports(records or (), refusals, *versions):
        item = stored.get(report.process)
        # A rejection has no lease, so it remains after the record of a killed process has expired. Leave such a
        # rejection out.
        is_orphan = item is not None and has_record(item) and records is not None and not report.items
        if not is_orphan:
            reports.append(report if item is None else report._replace(items=(*report.items, item)))
    return LayerReports(reports, refusals, is_denied=records is None)


class ProcessList:
    """Reads the processes of one key, as often as needed.

    Attributes:
        layers: The readers of the key and of the other layers of its processes, as of the last read.
        notes: Why the result of the last read may be incomplete.
    """

    def __init__(self, store: ConfigStore) -> None:
        self._store = store
        self._alive_until: dict[int, float] = {}
        self.layers = {store.key: store}
        self.notes: list[str] = []

    async def read(self) -> list[Process]:
        """Return the processes by service, host and PID, without those whose lease has expired."""
        store = self._store
        own = await read_layer_reports(store)
        # Read the schema after the records. A process stores its schema before its record, so the schema then names the
        # layers of every listed process.
        related = await read_related(store, (await store._read(None)).schema)
        others = {
            one.key: ConfigStore(store._client, one.key, format=one.format)
            for stack in (related.own, *related.dependents)
            for one in (*stack.weaker, *stack.stronger)
        }
        self.layers = {store.key: store, **others}
        denied = set(related.denied)
        expired = await self._expired({one.named_lease for one in own.reports} - {0})
        processes = [Process({store.key: one}) for one in own.reports if one.named_lease not in expired]
        # A role may cover the reports of a layer but not its history, without which they cannot be redacted.
        unreadable = LayerReports([], [], is_denied=True)
        reads = (if_permitted(read_layer_reports(store), unreadable) for store in others.values())
        for key, layer in zip(others, await asyncio.gather(*reads), strict=True):
            if layer.is_denied:
                denied.add(key)
            _join(processes, key, layer.reports)
        self.notes = [
            f"this user may not read the status of {key}, so the states ignore that layer" for key in sorted(denied)
        ]
        return processes

    async def forget(self, host: str, pid: int) -> None:
        """Delete what a killed process has reported in all of its layers.

        Raises:
            LookupError: No such process is listed without a lease.
        """
        named = [one for one in await self.read() if (one.status.host, one.status.pid) == (host, pid)]
        if not named:
            raise LookupError(f"{self._store.key} lists no PID {pid} on {host}: 'config status' shows its processes")
        unleased = [one for one in named if not one.report.has_lease]
        if not unleased:
            raise LookupError(
                f"PID {pid} on {host} still seems to be running: if it was killed, retry after its lease has expired"
            )
        # In a container, a replacement often has the same host name and PID as the killed process. So prefer the
        # records that have not caught up with the latest version.
        killed = [one for one in unleased if one.status.state == "pending"] or unleased
        for process in killed:
            for key, report in reversed(process.reports.items()):
                await self._delete(key, report)

    async def _delete(self, key: str, report: Report) -> None:
        unchanged = [ModRevision(item.raw_key) < item.mod_revision + 1 for item in report.items]
        try:
            await self._store._client.txn(when=unchanged, then=[Delete(item.raw_key) for item in report.items])
        except ClientError as error:
            if error.code != Code.PERMISSION_DENIED or key == self._store.key:
                raise
            self.notes.append(f"this user may not change the status of {key}, so the process stays listed there")

    async def _expired(self, leases: Collection[int]) -> set[int]:
        """Return the leases that no longer exist. A lease is not checked again before it could have expired."""
        due = {lease for lease in leases if self._alive_until.get(lease, 0) <= now()}
        alive = await live_leases(self._store._client, due)
        self._alive_until.update(alive)
        return due - alive.keys()


async def live_leases(client: Client, leases: Collection[int]) -> dict[int, float]:
    """Map each of the leases that exists to the earliest time at which it can expire."""
    alive = {}
    turn = asyncio.Semaphore(LEASE_CHECKS_CONCURRENT_MAX)

    async def check(lease: int) -> None:
        async with turn:
            with suppress(LeaseNotFoundError):
                alive[lease] = now() + await client.lease_ttl(lease)

    await asyncio.gather(*map(check, leases))
    return alive


def _join(processes: Sequence[Process], key: str, reports: Sequence[Report]) -> None:
    """Add to each process its report for another layer, if it has one."""
    by_process = defaultdict(list)
    for report in reports:
        by_process[report.process].append(report)
    for process in processes:
        own = process.report
        # Select the reports that have this process's reader ID. If either report lacks a reader ID, match by process
        # alone. The ID is missing from older records, and from a rejection that has no record.
        same = [one for one in by_process[own.process] if one.reader == own.reader or not (one.reader and own.reader)]
        if same:
            # Choose the record that was created closest in time to `own`. A process creates all of its records at
            # startup, so the creation time distinguishes them from the records of an earlier process with the same PID.
            process.reports[key] = min(same, key=lambda one: abs(one.created - own.created))
