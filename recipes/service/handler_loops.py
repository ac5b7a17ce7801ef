"""The handler loops of a started service, with the session, the dispatcher and the worker record that they share."""

from __future__ import annotations

import asyncio

from recipes._core.handlers.dispatcher import UNLIMITED, Dispatcher
from recipes._core.handlers.host import Host
from recipes._core.leases.session_source import SharedSession
from recipes._runtime.lifecycle import concurrently, first_of, start_detached
from recipes._runtime.loggers import get_logger
from recipes.client.cancellation import past_deadline, wait_for_cleanup
from recipes.client.client import Client
from recipes.client.lease_clock import SessionState, now
from recipes.jobs.cron.schedule import digest
from recipes.jobs.cron.worker_list import WorkerList
from recipes.jobs.schedules.scheduler import Scheduler
from recipes.jobs.schedules.store import ScheduleStore
from recipes.service.handlers.declaration_record import Declaration, Declarations
from recipes.service.handlers.workload import Workload
from recipes.service.keys import schedulers_prefix
from recipes.service.shutdown import coordinator
from recipes.service.supervisor import LoopSupervisor
from recipes.service.worker_record import WorkerRecord

logger = get_logger(__name__)

UNWIND_SECONDS = 5.0
"""How long the handlers that were cancelled at the end of the drain period get to clean up and return their jobs."""

CANCEL_ROUNDS = 3
"""How often a loop is cancelled before it is left behind. Each cancellation ends one of its waits."""

CANCEL_ROUND_SECONDS = 0.5


class HandlerLoops:
    """Runs one task per declaration, from a start to the next stop.

    Setting ``hurried`` ends the drain period.

    Attributes:
        host: What the loops share.
        deadline: Done once the drain period is over. From then on, a cancelled handler's thread is abandoned.
    """

    def __init__(
        self,
        name: str,
        client: Client,
        declarations: Declarations,
        workload: Workload,
        session: SharedSession,
        drain: float,
        supervisor: LoopSupervisor,
        version: str,
        hurried: asyncio.Event,
        first_name: str,
    ) -> None:
        self._name = name
        self._client = client
        self._declarations = declarations
        self._workload = workload
        self._ttl = session.current.ttl
        self._drain = drain
        self._session = session
        self.host = Host(self._session, Dispatcher(workload.concurrency or UNLIMITED))
        self.deadline: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._record = WorkerRecord(
            client, name, self._session, self._listed, declarations, workload.concurrency, version, first_name
        )
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._supervisor = supervisor
        self._draining: asyncio.Task[None] | None = None
        self._stop = asyncio.Event()
        self._stores: list[ScheduleStore] = []
        self._stores_changed = asyncio.Event()
        self._hurried = hurried

    @property
    def is_claiming(self) -> bool:
        """Whether the loops take new work."""
        return self._draining is None

    @property
    def has_handlers(self) -> bool:
        """Whether this process has any handler to run."""
        return bool(self._tasks)

    @property
    def is_running(self) -> bool:
        """Whether a handler is running or can still be called. Safe on any thread."""
        return not all(task.done() for task in self._tasks.copy().values())

    @property
    def is_session_alive(self) -> bool:
        """Whether the shared lease has been granted and is still valid. Safe on any thread."""
        return self._session.current.state is not SessionState.LOST

    def _listed(self) -> list[Declaration]:
        return [*self._workload.select(self._declarations), *self._declarations.of_kind("broadcast")]

    def start(self) -> None:
        """Start the loops that do not run yet."""
        if not self.is_claiming:
            return
        selected = self._workload.select(self._declarations)
        loops = {declaration.description: declaration.run for declaration in selected}
        stores = [declaration.schedules for declaration in selected if declaration.schedules is not None]
        if stores:
            loops["scheduler"] = self._serve_schedules
        # A task was declared after the start, so restart the scheduler with the new list.
        if len(stores) > len(self._stores):
            self._stores = stores
            self._stores_changed.set()
        for description, run in loops.items():
            if description not in self._tasks:
                self._tasks[description] = self._supervisor.start(description, run, self._stop)
        if self._tasks:
            self._record.start(self._supervisor)

    async def _serve_schedules(self) -> None:
        """Enqueue the calls of the stored schedules of this process's tasks. It needs no slot."""
        what = f"service {self._name}: the scheduler"
        while not self._stop.is_set():
            self._stores_changed.clear()
            prefix = schedulers_prefix(self._name, digest("/".join(sorted(store.queue for store in self._stores))))
            scheduler = Scheduler(self._stores, WorkerList(self._client, prefix, self._ttl, self.host, what=what))
            await first_of(scheduler.run(), self._stores_changed.wait())
            # The scheduler returns early if the user may not read any schedules. Do not restart it until the list of
            # tasks changes.
            await self._stores_changed.wait()

    def drain(self) -> asyncio.Task[None]:
        """Stop claiming and begin the drain period, unless it has begun. Return the task that waits for handlers."""
        if self._draining is None:
            self._record.mark_draining()
            self._session.begin_shutdown()
            self._stop.set()
            for task in self._tasks.values():
                # Cancelling the task starts its drain: the recipe waits for its running handlers, and cancels them only
                # after the drain period.
                task.cancel()
            self._draining = start_detached(self._wait_for_handlers(), name="recipes-drain-handlers", log_failure=False)
        return self._draining

    async def _wait_for_handlers(self) -> None:
        drain_ends_at = now() + self._drain
        try:
            await first_of(self._wait_for_loops(self._drain), self._hurried.wait())
        finally:
            self.deadline.set_result(None)
        if self.is_running:
            coordinator.report_overrun()
        await first_of(self._wait_for_loops(UNWIND_SECONDS), self._hurried.wait())
        for _ in range(CANCEL_ROUNDS):
            for task in self._tasks.values():
                task.cancel()
            await self._wait_for_loops(CANCEL_ROUND_SECONDS)
        for description, task in self._tasks.items():
            if not task.done():
                logger.warning("service %s: the %s ignores cancellation; stopping without it", self._name, description)
        steps = [one.finish(drain_ends_at) for one in self._workload.select(self._declarations) if one.finish]
        if steps:
            await first_of(concurrently(*steps), self._hurried.wait())

    async def _wait_for_loops(self, seconds: float) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=seconds)

    async def close(self) -> None:
        """Release whatever the loops still hold."""
        # A cancelled recipe finishes slow cleanup, such as committing offsets, in the background. Wait for that cleanup
        # before closing the session, which it needs.
        cleanup = asyncio.ensure_future(wait_for_cleanup(self._client))
        has_timed_out = False
        try:
            await first_of(cleanup, self._hurried.wait())
            has_timed_out = not cleanup.cancelled() and not cleanup.result()
        finally:
            await self._record.close()
            # If the cleanup has timed out, the cluster is probably unreachable, so do not wait for it a second time.
            with past_deadline(has_timed_out):
                await self._session.close()
