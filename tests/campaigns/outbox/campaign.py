"""Writers, relays and consumers on one database, in rounds of faults, while a second store competes for the table.

A round injects each fault once. Those of the writers, the relays, the consumers and the servers run concurrently, each
group in a seeded order. A fault is over when new events have taken effect, so a slow machine takes longer but checks no
less. The seed fixes the faults, not the timing of the processes. The campaign ends at the first violation.
"""

from __future__ import annotations

import asyncio
import inspect
import shutil
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from recipes import Client, Queue
from tests.campaigns.chaos.proxy import DROPPED, LATE, Fault, Proxy
from tests.campaigns.outbox.databases import SQLite, create_tables
from tests.campaigns.outbox.fleet import COMPETITOR, SLOTS, WEB, WEB_WORKERS, Fleet
from tests.campaigns.outbox.history import History
from tests.campaigns.outbox.observers import JOBS, OVERTAKEN, DatabaseObserver, StoreObserver
from tests.campaigns.outbox.replication import Address, ReplicatedPostgreSQL
from tests.campaigns.outbox.schema import HANDLER_TIMEOUT_SECONDS, PATIENCE_SECONDS, TASK, TTL, Note
from tests.campaigns.outbox.traps import Point, Traps
from tests.support.databases import MariaDB
from tests.support.processes import ServerProcess

POLL_SECONDS = 0.2


class ViolationError(Exception):
    """The history has a violation, so the campaign ends."""


async def _run_together(
    main: Sequence[Coroutine[Any, Any, None]], background: Sequence[Coroutine[Any, Any, None]] = ()
) -> None:
    """Run coroutines until all of ``main`` have returned, or any has raised."""
    async with asyncio.TaskGroup() as group:
        helpers = [group.create_task(coroutine) for coroutine in background]
        await asyncio.wait([group.create_task(coroutine) for coroutine in main])
        for helper in helpers:
            helper.cancel()


class Campaign:
    """One campaign.

    Args:
        directory: For the logs, the traps and SQLite's file.
        seed: Of the faults and of the transactions.
        database: One of ``DATABASES``.
        store: The server, not started yet. The second store is another of its class.
        planted: The name of a bug, see :mod:`tests.campaigns.outbox.planted`.
        is_short: Kill each kind of process at only one point, since restarts take most of a round's time. Only one
            handler times out.
    """

    def __init__(
        self,
        directory: Path,
        seed: int,
        database: str,
        store: ServerProcess,
        *,
        planted: str = "",
        is_short: bool = False,
    ) -> None:
        self._is_short = is_short
        self._directory = directory
        self._rng = Random(seed)
        sqlite = partial(SQLite, directory / "bank.db")
        self._database = {"postgresql": ReplicatedPostgreSQL, "mariadb": MariaDB, "sqlite": sqlite}[database]()
        self._has_web = self._has_standby = database == "postgresql"
        self._store = store
        self._second_store = type(store)()
        self._proxy = Proxy([store.endpoint])
        self._kv = Client(store.endpoint, timeout=PATIENCE_SECONDS)
        # The store must not be killed during the campaign's own trim, which would then fail with an unknown outcome.
        self._store_lock = asyncio.Lock()
        self._traps = Traps(directory)
        self._history = History()
        self._in_store = StoreObserver(self._kv, self._history)
        self._fleet = Fleet(directory, seed, planted)
        self._expected_codes: set[int | None] = {None}

    def run(self, seconds: float) -> History:
        """Inject faults for at least so long and at least one round, let the work finish, and return the evidence."""
        with ExitStack() as stack:
            stack.enter_context(self._database)
            stack.enter_context(self._store)
            stack.callback(shutil.copy, self._store.log_path, self._directory / "store.log")
            stack.enter_context(self._second_store)
            stack.callback(self._fleet.kill_all)
            self._url = self._database.create_database()
            create_tables(self._url)
            asyncio.run(self._connect_and_run(seconds))
        for note, count in self._fleet.notes().items():
            if not note.startswith(("ready ", "violation ", "timed out: ")):
                self._history.counts[note] = count
        self._history.faults.update(self._proxy.injected)
        return self._history

    async def _connect_and_run(self, seconds: float) -> None:
        async with AsyncExitStack() as stack:
            if self._has_standby:
                self._address = await stack.enter_async_context(Address(self._database.primary))
                self._url = self._address.in_url(self._url)
            self._in_database = stack.enter_context(closing(DatabaseObserver(self._url)))
            await self._run(seconds)

    async def _run(self, seconds: float) -> None:
        async with self._kv, self._proxy, Client(self._second_store.endpoint, timeout=PATIENCE_SECONDS) as second_kv:
            first = self._in_store
            second = StoreObserver(second_kv, History(stored=self._history.diverted))
            following = [first.follow_messages(), first.follow_jobs(), first.follow_batches()]
            following += [second.follow_messages(), second.follow_jobs()]
            try:
                await _run_together([self._storm_and_finish(seconds)], [*following, self._supervise()])
            except* ViolationError:
                self._fleet.dump_stacks()
                await asyncio.sleep(1)

    async def _storm_and_finish(self, seconds: float) -> None:
        for slot in [*SLOTS, WEB] if self._has_web else SLOTS:
            may_relay = slot.role in ("relay", "web")
            self._fleet.start(slot, self._proxy.endpoints if may_relay else self._store.endpoint, self._url)
        await self._until(self._fleet.are_ready, "the processes did not start")
        clients = [self._fleet.send_requests(Random(self._rng.random())) for _ in range(WEB_WORKERS) if self._has_web]
        await _run_together([self._storm(seconds)], clients)
        await self._finish()

    async def _storm(self, seconds: float) -> None:
        await self._new_events_take_effect()
        # Start the competitor, which uses a second store, only after the outbox table is bound to the first store.
        self._fleet.start(COMPETITOR, self._second_store.endpoint, self._url)
        deadline = time.monotonic() + seconds
        while True:
            await _run_together([self._inject(faults) for faults in self._round()], [self._disturb_network()])
            if time.monotonic() >= deadline:
                break
        self._proxy.armed.clear()
        await self._until(lambda: not self._missing_situations(), lambda: f"never seen: {self._missing_situations()}")

    async def _supervise(self) -> None:
        while True:
            self._check_processes()
            if self._history.violations():
                raise ViolationError
            await asyncio.sleep(1)

    def _check_processes(self) -> None:
        for program in self._fleet.programs.values():
            if program.returncode not in self._expected_codes:
                self._history.findings.append(f"exit: {program.name} has ended with {program.returncode}")
        for note in self._fleet.notes():
            if note.startswith("violation "):
                self._history.findings.append(note.removeprefix("violation "))

    # Waiting.

    async def _until(self, condition: Callable[[], Any], what: str | Callable[[], str]) -> Any:
        """Return the first true result of a condition, which may be async."""
        try:
            async with asyncio.timeout(PATIENCE_SECONDS):
                while True:
                    result = condition()
                    if result := await result if inspect.isawaitable(result) else result:
                        return result
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            self._history.findings.append(f"stalled: {what() if callable(what) else what}")
            raise ViolationError from None

    async def _new_commits(self) -> set[str]:
        """Wait for an event that is committed after this call. Return all committed events."""
        before: set[str] | None = None

        async def has_grown() -> set[str]:
            nonlocal before
            committed = await self._in_database.committed()
            if before is None:
                before = committed
            return committed if committed > before else set()

        return await self._until(has_grown, "the writers commit nothing")

    async def _new_events_take_effect(self) -> None:
        """Wait until an event that is committed after this call has taken effect, and all earlier ones too."""
        committed = await self._new_commits()

        async def are_applied() -> bool:
            committed.intersection_update(await self._in_database.unapplied())
            return not committed

        await self._until(are_applied, lambda: f"committed events have no effect: {sorted(committed)[:5]}")

    def _missing_situations(self) -> list[str]:
        """Return what has not occurred yet, and without which a clean run would prove little."""
        seen = self._fleet.notes() + self._history.counts
        impossible = () if self._has_web else (Note.WEB_COMMIT, Note.FORK, Note.READ_ONLY)
        needed = [JOBS, *(note.value for note in Note if note not in impossible)]
        # SQLite allows only one writer at a time, so its transactions cannot overtake each other.
        if not isinstance(self._database, SQLite):
            needed.append(OVERTAKEN)
        return [situation for situation in needed if not seen[situation]]

    # Faults.

    def _round(self) -> list[list[Callable[[], Awaitable[None]]]]:
        """Return the groups of a round's faults."""
        writers = [partial(self._kill, Point.WRITER_BEFORE_COMMIT)]
        relays = [partial(self._kill, Point.RELAY_AFTER_TXN), partial(self._pause_relay, Point.RELAY_BEFORE_TXN)]
        consumers = [partial(self._kill, Point.CONSUMER_AFTER_COMMIT)]
        timeouts = [partial(self._time_out, Point.BLOCKING_TIMEOUT)]
        servers = [partial(kill, self._rng.uniform(0, 1.5 * TTL)) for kill in (self._kill_store, self._kill_database)]
        if not self._is_short:
            writers += [partial(self._kill, Point.WRITER_AFTER_COMMIT)]
            relays += [partial(self._kill, Point.RELAY_BEFORE_TXN), partial(self._pause_relay, Point.RELAY_AFTER_TXN)]
            consumers += [partial(self._kill, Point.CONSUMER_BEFORE_COMMIT), self._pause_consumer]
            timeouts += [partial(self._time_out, Point.ASYNC_TIMEOUT)]
        if self._has_web:
            writers += [partial(self._kill, Point.WORKER_BEFORE_COMMIT)]
        if self._has_standby:
            servers += [self._switch_over]
        groups = [writers, relays, consumers, timeouts, servers]
        for faults in groups:
            self._rng.shuffle(faults)
        return groups

    async def _inject(self, faults: Sequence[Callable[[], Awaitable[None]]]) -> None:
        for fault in faults:
            await fault()
        await self._new_events_take_effect()

    def _count(self, fault: str) -> None:
        self._history.faults[fault] += 1
        with (self._directory / "faults.log").open("a") as log:
            print(time.strftime("%T"), fault, file=log)

    async def _spring(self, point: Point) -> int:
        """Wait until a process has sprung the trap at a point, and return its id."""
        self._traps.arm(point)
        return await self._until(partial(self._traps.collect, point), f"no {point} was found")

    async def _stop_at(self, point: Point, verb: str) -> int:
        pid = await self._spring(point)
        self._count(f"{verb}: {self._fleet.slot_of(pid).style} {point}")
        return pid

    async def _kill(self, point: Point) -> None:
        self._fleet.kill_and_replace(await self._stop_at(point, "killed"))

    async def _pause_relay(self, point: Point) -> None:
        """Resume the relay when its successor has stored its batch, and no message or job shows that any more."""
        pid = await self._stop_at(point, "paused")
        await self._new_events_take_effect()
        async with self._store_lock:
            await self._in_store.trim(self._in_database)
        self._fleet.signal(pid, signal.SIGCONT)

    async def _pause_consumer(self) -> None:
        """The message or job is redelivered while its claim is uncommitted, so the second claim has to wait."""
        pid = await self._stop_at(Point.CONSUMER_BEFORE_COMMIT, "paused")
        await asyncio.sleep(1.5 * TTL)
        self._fleet.signal(pid, signal.SIGCONT)

    async def _time_out(self, point: Point) -> None:
        """Have a handler overrun its timeout. Repeat that if another fault has ended the attempt first."""
        before = self._fleet.notes()[point]

        async def has_timed_out() -> bool:
            if self._fleet.notes()[point] == before:
                await self._spring(point)
                await asyncio.sleep(HANDLER_TIMEOUT_SECONDS + 0.5)
            return self._fleet.notes()[point] > before

        await self._until(has_timed_out, f"never seen: {point}")
        self._count(point.value)

    async def _kill_store(self, seconds: float) -> None:
        async with self._store_lock:
            self._count("killed: the store")
            self._store.kill()
            await asyncio.sleep(seconds)
            # Database transactions must keep committing while the store is down.
            await self._new_commits()
            self._store.start(wait=False)
            await asyncio.to_thread(self._store.wait_ready, PATIENCE_SECONDS)

    async def _kill_database(self, seconds: float) -> None:
        self._count("locked: the database" if isinstance(self._database, SQLite) else "killed: the database")
        await asyncio.to_thread(self._database.kill)
        await asyncio.sleep(seconds)
        await asyncio.to_thread(self._database.start)

    async def _switch_over(self) -> None:
        """Promote the standby. The address follows only once the demoted primary has rejected a relay's ``DELETE``.

        A relay sends none while the table is empty, so the switchover is repeated until it leaves rows behind.
        """
        backlog = 0
        while not backlog:
            self._count("switchover: the database")
            before = self._fleet.notes()[Note.READ_ONLY]
            await asyncio.to_thread(self._database.switch_over)
            if backlog := await self._in_database.backlog():
                await self._until_rejections_exceed(before)
            self._address.point_to(self._database.primary)
            # Reconnect the observer to the new primary, because the standby may lag.
            self._in_database.reconnect()
            await self._new_events_take_effect()

    async def _until_rejections_exceed(self, count: int) -> None:
        await self._until(lambda: self._fleet.notes()[Note.READ_ONLY] > count, f"never seen: {Note.READ_ONLY}")

    async def _disturb_network(self) -> None:
        """Drop the response to a relay's txn, or deliver that txn after its retry."""
        rng = Random(self._rng.random())
        while True:
            await asyncio.sleep(rng.uniform(2, 6))
            fault = Fault(rng.choice((DROPPED, LATE)), b"/stored", rng.uniform(0.2, 1.5))
            self._proxy.armed[fault.pattern] = fault

    # Final checks.

    async def _finish(self) -> None:
        """Stop the writers, let the others finish their work, and stop those too."""
        await self._until(self._fleet.are_ready, "the processes did not restart")
        # Accept death by SIGTERM, because a process that has just restarted has no signal handler yet.
        self._expected_codes |= {0, -signal.SIGTERM}
        await self._stop(["writer"], signal.SIGUSR1)
        await self._stop(["web", "competitor"], signal.SIGTERM)
        await self._until(self._is_drained, "the outbox, the queue or the topic was not drained")
        await self._stop(["relay", "consumer"], signal.SIGTERM)
        await self._until(lambda: not self._proxy.in_progress, "a late request was not delivered")
        await self._in_store.catch_up()
        self._history.committed = await self._in_database.committed()
        self._history.effects = await self._in_database.effects()
        self._check_processes()
        self._history.is_complete = True

    async def _stop(self, roles: Sequence[str], how: signal.Signals) -> None:
        programs = [program for slot, program in self._fleet.programs.items() if slot.role in roles]
        for program in programs:
            program.send(how)
        await self._until(
            lambda: all(program.returncode in self._expected_codes - {None} for program in programs),
            f"a {' or '.join(roles)} did not exit",
        )

    async def _is_drained(self) -> bool:
        if await self._in_database.backlog() or await self._in_database.unapplied():
            return False
        stats = await Queue(self._kv, TASK).stats()
        return not (stats.ready or stats.delayed or stats.claimed)
