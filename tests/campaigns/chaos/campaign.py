"""Workers on three members, in rounds of faults.

A round injects each process fault once, in a seeded order, while the proxy keeps dropping responses and delaying
requests. The ``Service`` processes get their faults at the same time. A round ends when they have recovered and every
kind of work has made progress, so a slow machine takes longer but checks no less. The seed fixes the faults, not the
timing of the processes.

Every second round also freezes a member, for longer than a request's timeout. The short form has only the first round.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from random import Random

from recipes import Client, CompactedError, Get, LeaseNotFoundError, OutcomeUnknownError, Queue
from tests.campaigns.chaos import exiting, frozen_member, limits, schedules, service_keys, task_calls
from tests.campaigns.chaos.history import EXITED, FROZEN, SERVICE_FAULTS, WORK, DeadLetter, History, Write
from tests.campaigns.chaos.names import (
    EVENTS,
    FILES,
    HANDOFF,
    INTERRUPT_STYLES,
    INTERRUPTED,
    NEWS,
    NOTIFY,
    ORDERS,
    POISON,
    SERVICE,
    SHIP,
    STYLES,
)
from tests.campaigns.chaos.proxy import DROPPED, LATE, Fault, Proxy
from tests.campaigns.chaos.worker import BATCHED, CRASH_EXIT_CODE, PAYLOAD, TTL, item_of, queue_of
from tests.campaigns.soak.campaign import Program
from tests.support import as_user
from tests.support.clusters import OURS, ClusterProcesses

PATIENCE_SECONDS = 120.0
"""What takes longer has stalled."""

POLL_SECONDS = 0.2

WORKERS = [
    *(("all", style) for style in STYLES * 2),
    *((SERVICE, style) for style in STYLES * 2),
    (FILES, ""),
    *((INTERRUPTED, style) for style in INTERRUPT_STYLES),
]
"""Role and style. The worker of the files gets a random style at each start."""

FEW_WORKERS = list(dict.fromkeys(WORKERS))
"""One of each, for the short form, which spends much of its time starting processes."""

PATTERNS = (
    PAYLOAD,
    PAYLOAD,
    PAYLOAD + BATCHED,
    f"journal/{ORDERS}",
    f"journal/{HANDOFF}",
    "/claims/",
    "locks/",
    "elections/",
    "fires",
    f"queues/{SERVICE}.",
    "queues.schedules/",
    "/debounce-",
    "/receipts/cancel",
    "leaders/",
    "partitions/",
    *limits.PATTERNS,
    "",
)
"""What the proxy aims at: puts, batches, acknowledgements, hand-offs, claims, locks, elections, cron, the service's
tasks, schedules, debounced calls, cancellations, leader and consumer group, and any request."""

TASKS = (*(f"{SERVICE}.{task}" for task in (SHIP, NOTIFY, task_calls.INDEX, task_calls.EXPORT)), schedules.TASK)
"""The queues of the service."""

PERMANENT = (
    "journal/",
    "interrupted/",
    frozen_member.PREFIX,
    "fires/",
    "fires.last/",
    "fires.schedule/",
    "topics/",
    "topics.buckets/",
    "topics.groups/",
    "services.handlers/",
    *(f"partitions/{NEWS}@{SERVICE}/{name}" for name in ("assignment", "count")),
    *(f"queues/{name}/voided/puts" for name in (ORDERS, FILES, *TASKS)),
)
"""Prefixes of the keys that are meant to stay."""


class StalledError(Exception):
    """The campaign cannot go on. The message is the violation."""


class Campaign:
    """One campaign.

    Args:
        directory: For the logs and the events file.
        seed: Of the faults.
        program: The server.
        tokens: The kind of token with which the workers log in, see :mod:`tests.support.as_user`. Without it,
            authentication stays off.
        planted: The name of a bug for the workers, see :mod:`tests.campaigns.chaos.planted`.
        library: A directory with another release of the library, for the interrupted workers. The campaign then does
            not wait for leftovers to go.
        workers: The role and the style of each worker.
    """

    def __init__(
        self,
        directory: Path,
        seed: int,
        *,
        program: Sequence[str] = OURS,
        tokens: str = "",
        planted: str = "",
        library: str = "",
        workers: Sequence[tuple[str, str]] = WORKERS,
    ) -> None:
        self._library = library
        self._slots = workers
        self._directory = directory
        self._seed = seed
        self._planted = planted
        self._tokens = tokens
        self._cluster = ClusterProcesses(program, args=as_user.server_flags(tokens) if tokens else ())
        self._members = list(self._cluster.members.values())
        self._proxy = Proxy([member.endpoint for member in self._members])
        # This proxy only delays connections, and never breaks them. A write on a broken connection has an unknown
        # outcome, so its order could not be checked.
        self._slow_proxy = Proxy([member.endpoint for member in self._members])
        root = {"user": "root", "password": as_user.PASSWORD} if tokens else {}
        self._kv = Client(self._cluster.endpoints, timeout=PATIENCE_SECONDS, **root)
        self._rng = Random(seed)
        self._service_rng = Random(f"{seed}-{SERVICE}")
        self._services = [slot for slot, (role, _) in enumerate(workers) if role == SERVICE]
        self._others = [slot for slot in range(len(workers)) if slot not in self._services]
        self._terminated: Program | None = None
        self._starts = itertools.count()
        self._workers: dict[int, Program] = {}
        self._events = directory / "events"
        self._events_read = 0
        self._pids: dict[str, set[int]] = {"ready": set(), "consuming": set(), "idle": set()}
        self._history = History()

    def run(self, seconds: float) -> History:
        """Inject faults for at least so long and at least one round, let the work finish, and return the evidence."""
        self._events.touch()
        with self._cluster, as_user.logged_in() if self._tokens else nullcontext():
            if self._tokens:
                as_user.enable_authentication(self._members[0].endpoint)
            try:
                asyncio.run(self._run(seconds))
            finally:
                for member in self._members:
                    shutil.copy(member.log_path, self._directory / f"{member.name}.log")
        return self._history

    async def _run(self, seconds: float) -> None:
        async with self._kv, self._proxy, self._slow_proxy:
            try:
                for slot in range(len(self._slots)):
                    self._start(slot)
                await self._until(lambda: self._not_yet("ready"), "workers did not start")
                await self._storm(seconds)
                await self._finish()
            except StalledError as error:
                self._history.findings.append(str(error))
                for worker in self._workers.values():
                    # SIGUSR2 makes the worker write its stack traces to its log.
                    worker.send(signal.SIGUSR2)
            finally:
                try:
                    await self._collect()
                finally:
                    for worker in self._workers.values():
                        worker.kill()

    # workers

    def _start(self, slot: int) -> None:
        number = next(self._starts)
        seed = f"{self._seed}-{number}"
        role, style = self._slots[slot]
        style = style or Random(seed).choice(STYLES)
        arguments = [self._proxy.endpoints, str(self._events)]
        if role == INTERRUPTED:
            module = "interrupts"
            arguments += [self._slow_proxy.endpoints, style, seed, self._library]
        else:
            module = "service_worker" if role == SERVICE else "worker"
            arguments += [role, style, seed, self._planted]
        name = f"{number}-{role}-{style}"
        self._workers[slot] = Program(name, self._directory, f"tests.campaigns.chaos.{module}", *arguments)

    def _supervise(self) -> None:
        """Read new events, and restart the workers that a poison item has killed or that were terminated."""
        with self._events.open("rb") as events:
            events.seek(self._events_read)
            lines = [line for line in events if line.endswith(b"\n")]
        self._events_read += sum(map(len, lines))
        for kind, value in map(json.loads, lines):
            if kind in self._pids:
                self._pids[kind].add(value)
            else:
                getattr(self._history, kind).append(value)
        for slot, worker in self._workers.items():
            if worker.returncode is not None:
                if worker.returncode != (0 if worker is self._terminated else CRASH_EXIT_CODE):
                    raise StalledError(
                        f"error: {worker.name} exited with {worker.returncode}:\n{worker.log.read_text()[-3000:]}"
                    )
                self._start(slot)

    async def _not_yet(self, state: str) -> list[str]:
        return [worker.name for worker in self._workers.values() if worker.pid not in self._pids[state]]

    async def _wait(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            await asyncio.sleep(POLL_SECONDS)
            self._supervise()

    async def _remaining(self, pending: Callable[[], Awaitable[list[str]]]) -> list[str]:
        """Wait until nothing is pending; return what still is when patience runs out."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while (left := await pending()) and time.monotonic() < deadline:
            await self._wait(POLL_SECONDS)
        return left

    async def _until(self, pending: Callable[[], Awaitable[list[str]]], failure: str, check: str = "error") -> None:
        if left := await self._remaining(pending):
            raise StalledError(f"{check}: {failure} in {PATIENCE_SECONDS:g} s: {', '.join(left)}")

    # faults

    async def _storm(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        network = asyncio.create_task(self._disturb_network())
        try:
            while not self._history.rounds or time.monotonic() < end:
                await self._round()
                self._history.rounds += 1
        finally:
            network.cancel()
            self._proxy.armed.clear()

    async def _disturb_network(self) -> None:
        rng = Random(self._seed)
        while True:
            fault = Fault(rng.choice((DROPPED, LATE)), rng.choice(PATTERNS).encode(), rng.uniform(0.2, 1.5))
            self._proxy.armed[fault.pattern] = fault
            await asyncio.sleep(rng.uniform(0.1, 0.7))

    async def _round(self) -> None:
        before = await self._progress()
        await self._put_files()
        tracks = [asyncio.create_task(track()) for track in (self._disturb_workers, self._disturb_services)]
        try:
            await asyncio.gather(*tracks)
        finally:
            for track in tracks:
                track.cancel()
        await self._check_services()

        async def stalled() -> list[str]:
            return [name for name, count in (await self._progress()).items() if count == before[name]]

        await self._until(stalled, "no progress")

    async def _inject(self, faults: dict[str, Callable[[], Awaitable[None]]], rng: Random) -> None:
        for name in rng.sample(list(faults), len(faults)):
            await self._wait(rng.uniform(0.2, 1))
            await faults[name]()
            self._history.faults[name] += 1

    async def _disturb_workers(self) -> None:
        faults = {
            "worker killed": partial(self._kill_worker, self._others, self._rng),
            "worker paused": partial(self._pause_worker, self._others, self._rng),
            "leader killed": self._kill_leader,
            "compaction": self._compact,
            EXITED: self._exit_under_a_lock,
        }
        if self._history.rounds % 2:
            faults[FROZEN] = self._freeze_member
        await self._inject(faults, self._rng)

    async def _disturb_services(self) -> None:
        faults = (
            partial(self._kill_worker, self._services, self._service_rng),
            partial(self._pause_worker, self._services, self._service_rng),
            self._terminate_service,
            self._revoke_session,
        )
        await self._inject(dict(zip(SERVICE_FAULTS, faults, strict=True)), self._service_rng)

    async def _check_services(self) -> None:
        """Every process has to get all its keys back, and every claim has to end although its lease lives on."""
        claims = await service_keys.claims(self._kv)

        async def still_claimed() -> list[str]:
            return sorted(claims & await service_keys.claims(self._kv))

        pids = [self._workers[slot].pid for slot in self._services]
        await self._until(lambda: service_keys.unrecovered(self._kv, pids), "not complete", "recovery")
        await self._until(still_claimed, "not released", "orphaned claim")

    async def _progress(self) -> dict[str, int]:
        counts = await self._kv.txn(then=[Get(f"journal/{name}/", prefix=True, count_only=True) for name in WORK])
        writes = {name: counts.range(index).count for index, name in enumerate(WORK)}
        return {
            **writes,
            **self._history.handled_counts(),
            **schedules.call_counts(self._history.scheduled_calls),
            **{kind: self._proxy.injected[kind] for kind in (DROPPED, LATE)},
        }

    async def _put_files(self) -> None:
        """Put a poison item among healthy ones, unless the last batch is still there. No member is down now."""
        if await self._backlog(FILES):
            return
        items = [f"{kind}-{self._history.rounds}" for kind in (POISON, "a", "b", "c")]
        await queue_of(Queue, self._kv, FILES).put_many([PAYLOAD + item for item in items])
        self._history.put += items

    async def _kill_worker(self, slots: list[int], rng: Random) -> None:
        slot = rng.choice(slots)
        self._workers[slot].kill()
        self._start(slot)

    async def _pause_worker(self, slots: list[int], rng: Random) -> None:
        """Stop a worker, usually beyond its TTL."""
        worker = self._workers[rng.choice(slots)]
        worker.send(signal.SIGSTOP)
        await self._wait(TTL * rng.uniform(0.8, 1.6))
        worker.send(signal.SIGCONT)

    async def _running_service(self) -> tuple[Program, int]:
        """Choose a service process, and return it with its lease once it has one."""
        worker = self._workers[self._service_rng.choice(self._services)]
        leases: dict[int, int] = {}

        async def unlisted() -> list[str]:
            leases.update(await service_keys.leases_by_pid(self._kv))
            return [] if worker.pid in leases else [worker.name]

        await self._until(unlisted, "no worker record", "recovery")
        return worker, leases[worker.pid]

    async def _terminate_service(self) -> None:
        worker, _ = await self._running_service()
        self._terminated = worker
        worker.send(signal.SIGTERM)

        async def running() -> list[str]:
            return [worker.name] if worker in self._workers.values() else []

        await self._until(running, "no exit after SIGTERM", "shutdown")

    async def _revoke_session(self) -> None:
        _, lease = await self._running_service()

        async def alive() -> list[str]:
            try:
                await self._kv.revoke_lease(lease)
            except OutcomeUnknownError:
                # An election interrupted the call, so report the lease as still alive, and try again.
                return [f"{lease:x}"]
            except LeaseNotFoundError:
                pass
            return []

        await self._until(alive, "the lease was not revoked")

    async def _kill_leader(self) -> None:
        leaders = []

        async def leaderless() -> list[str]:
            leaders[:] = [one for one in self._members if (await self._kv.maintenance.status(one.endpoint)).is_leader]
            return [] if leaders else list(self._cluster.members)

        await self._until(leaderless, "no leader")
        leaders[0].kill()
        await self._wait(self._rng.uniform(0.2, 1.5))
        leaders[0].start(wait=False)
        await asyncio.to_thread(leaders[0].wait_ready, PATIENCE_SECONDS)

    async def _exit_under_a_lock(self) -> None:
        name = f"exiting-{next(self._starts)}"
        async with asyncio.timeout(PATIENCE_SECONDS):
            self._history.findings += await exiting.check(self._kv, self._slow_proxy.endpoints, self._directory / name)

    async def _freeze_member(self) -> None:
        await frozen_member.freeze(self._rng.choice(self._members), self._cluster.endpoints, self._history)

    async def _compact(self) -> None:
        revision = (await self._kv.range("journal/")).revision
        # The compaction fails if nothing was written since the last compaction, or if an election interrupts it.
        with suppress(CompactedError, OutcomeUnknownError):
            await self._kv.compact(revision)

    # final checks

    async def _finish(self) -> None:
        """Let the queues drain, stop the work, and see what stays in the store while the clients are still open."""

        async def network_faults() -> list[str]:
            return [f"{self._proxy.in_progress} faults"] if self._proxy.in_progress else []

        await self._until(network_faults, "the proxy did not finish")
        await self._until(lambda: self._backlog(FILES), "the queue did not drain")
        await self._until(lambda: self._not_yet("ready"), "workers did not start")
        await self._signal(signal.SIGUSR1, "consuming")
        self._history.findings += await schedules.delete(self._kv)
        await self._until(lambda: self._backlog(ORDERS), "the queue did not drain")
        await self._check_services()
        for task in TASKS:
            await self._until(partial(self._backlog, task), "the queue did not drain")
        # Wait for the unhandled messages, but do not fail here, because the history's checks report any that remain.
        await self._remaining(self._unhandled)
        await self._signal(signal.SIGTERM, "idle")
        await self._take_dead_letters()
        await self._expire_receipts()
        if not self._library:
            self._history.leftovers = await self._remaining(self._leftovers)

    async def _signal(self, number: signal.Signals, state: str) -> None:
        for worker in self._workers.values():
            worker.send(number)
        await self._until(lambda: self._not_yet(state), f"workers were not {state}")

    async def _backlog(self, name: str) -> list[str]:
        stats = await Queue(self._kv, name).stats()
        return [f"{name}: {stats}"] if stats.ready or stats.delayed else []

    async def _unhandled(self) -> list[str]:
        return self._history.unhandled()

    async def _take_dead_letters(self) -> None:
        for name in (ORDERS, FILES):
            queue = queue_of(Queue, self._kv, name)
            while letters := await queue.dead_letters():
                for letter in letters:
                    self._history.dead_letters.append(DeadLetter(name, item_of(letter), letter.tries))
                    await queue.discard(letter)

    async def _expire_receipts(self) -> None:
        """Revoke the leases of hand-off receipts, instead of waiting ten minutes. Sessions have far shorter TTLs."""
        for lease in await self._kv.leases():
            with suppress(LeaseNotFoundError):
                if await self._kv.lease_ttl(lease) > PATIENCE_SECONDS / 2:
                    await self._kv.revoke_lease(lease)

    async def _leftovers(self) -> list[str]:
        if leases := await self._kv.leases():
            return [f"lease {lease:x}" for lease in leases]
        return [f"key {item.key}" async for item in self._kv.scan("") if not item.key.startswith(PERMANENT)]

    async def _collect(self) -> None:
        history = self._history
        history.faults.update({kind: self._proxy.injected[kind] for kind in (DROPPED, LATE)})
        for what, pattern in (("a put", PAYLOAD), ("a batch", PAYLOAD + BATCHED)):
            if count := self._proxy.dropped[pattern.encode()]:
                history.faults[f"{DROPPED} aimed at {what}"] = count
        async for item in self._kv.scan("journal/"):
            _, activity, style, subject, token, _ = item.key.split("/")
            history.writes.append(Write(activity, style, subject, int(token), item.create_revision, item.version))
        async for item in self._kv.scan(f"topics/{EVENTS}/"):
            history.published += [item.text] * item.version
