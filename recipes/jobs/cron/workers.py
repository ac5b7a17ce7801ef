"""One loop that claims the runs of a cron job: when it checks a scheduled time, and the slot that a run needs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Literal, Self, TypeAlias

from recipes._core.handlers.crash_isolation import Suspicion
from recipes._core.handlers.handler_runner import Runner
from recipes._core.handlers.host import Host
from recipes._core.problems import ProblemReporter
from recipes._runtime.lifecycle import first_of, start_detached
from recipes.jobs.cron.active_runs import Run
from recipes.jobs.cron.job_declaration import ITERATORS
from recipes.jobs.cron.worker_list import ON_DUTY, WorkerList

Overlap: TypeAlias = Literal["skip", "wait", "allow"]

RUNS_MAX = 100
"""Maximum concurrent runs per process, if runs may overlap."""

STEP_ASIDE_SECONDS = 0.5
"""How long a worker waits for a slot before it leaves the list, so that workers with free slots move up."""

CLAIM_GRACE_SECONDS = 1.0
"""How long a stopping worker waits for the response to a claim that is in flight."""


@dataclass(frozen=True, slots=True)
class Idle:
    """What a worker with nothing to do waits for.

    Attributes:
        until: When to look again, in Unix seconds.
        claims_revision: Also look when a claim is deleted after this revision, unless it is 0.
    """

    until: float
    claims_revision: int = 0


class Worker:
    """A caller of ``Cron.next``. It checks every scheduled time and needs no slot.

    Args:
        overlap: The overlap policy, or None if its runs are not tracked.
        host: Provides the session of its claims.

    Attributes:
        list_name: The name of its list.
        changed: Set when :attr:`is_on_duty` or :meth:`turn` has changed.
    """

    def __init__(self, overlap: Overlap | None, host: Host | None = None, list_name: str = ITERATORS) -> None:
        self.list_name = list_name
        self.overlap = overlap
        self.host = host or Host()
        self.changed = asyncio.Event()

    @property
    def is_on_duty(self) -> bool:
        """Whether this worker monitors the job for failed and missed runs."""
        return True

    def turn(self, time: str) -> int | None:
        """Return how many turns this worker waits before it checks a scheduled time, or None if it does not check."""
        return 0

    def stepped_in(self) -> None:
        """Record that this worker claimed a time that the workers ahead of it had left unclaimed."""

    def try_reserve_slot(self, suspicion: Suspicion) -> bool:
        """Reserve a slot for the next claim, and return whether there is one."""
        return True

    async def wait_for_slot(self, seconds: float, closed: asyncio.Event, suspicion: Suspicion) -> bool:
        """Wait until a slot is reserved, ``seconds`` elapse or ``closed`` is set. Return whether a slot is reserved."""
        return True

    def cancel_reservation(self) -> None:
        """Release the reserved slot, if no claim has used it."""

    async def claim(self, begin: Coroutine[Any, Any, Run | None]) -> Run | None:
        """Await a claim. If it succeeds, a worker with a handler starts the run in the reserved slot."""
        return await begin


class HandlerWorker(Worker):
    """The loop of ``Cron.run``. Inside ``async with``, it takes turns with the other workers of its list.

    Args:
        start: Starts a claimed run in the slot that was reserved with a suspicion.

    Attributes:
        runner: Its slots and attempts.
    """

    def __init__(
        self,
        overlap: Overlap,
        host: Host,
        list_name: str,
        workers: WorkerList,
        start: Callable[[Run, Suspicion], None],
        overdue: ProblemReporter | None = None,
    ) -> None:
        super().__init__(overlap, host, list_name)
        self.changed = workers.changed
        self.runner: Runner[Any] = Runner(host.dispatcher, RUNS_MAX, overdue=overdue, recipe="jobs")
        self._start_run = start
        self._list = workers
        self._suspicion = Suspicion.NONE
        self._listed: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        self._join()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.leave()
        for task in self._tasks:
            if not task.cancelling():
                task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _keep(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _join(self) -> None:
        if self._listed is None:
            task = self._list.loops.start(self._list.stay_listed(), "lists this worker", name="recipes-cron-worker")
            self._listed = self._keep(task)

    def leave(self) -> None:
        """Leave the list in the background. Idempotent."""
        if self._listed is not None:
            self._list.loops.close()
            self._listed.cancel()
            self._listed = None

    async def wait_for_rank(self, closed: asyncio.Event) -> None:
        """Wait until the first attempt to join the list has ended, or ``closed`` is set."""
        await first_of(self._list.ready.wait(), closed.wait())

    @property
    def is_on_duty(self) -> bool:
        return self._list.rank < ON_DUTY

    def turn(self, time: str) -> int | None:
        return self._list.turn(time)

    def stepped_in(self) -> None:
        if self._list.rank > 0:
            self._keep(start_detached(self._list.evict_unresponsive(), name="recipes-cron-worker"))

    def try_reserve_slot(self, suspicion: Suspicion) -> bool:
        self._suspicion = suspicion
        return self.runner.lane.reserve(suspicion)

    async def wait_for_slot(self, seconds: float, closed: asyncio.Event, suspicion: Suspicion) -> bool:
        step_aside = asyncio.get_running_loop().call_later(STEP_ASIDE_SECONDS, self.leave)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await first_of(self.runner.reserve(suspicion), closed.wait())
        finally:
            step_aside.cancel()
        if closed.is_set():
            return False
        self._join()
        return self.try_reserve_slot(suspicion)

    def cancel_reservation(self) -> None:
        self.runner.lane.unreserve()

    async def claim(self, begin: Coroutine[Any, Any, Run | None]) -> Run | None:
        claiming = asyncio.ensure_future(begin)
        try:
            await asyncio.wait({claiming})
        except asyncio.CancelledError:
            # No other process runs a scheduled time once it is claimed. So let the claim in flight finish, and start
            # its run despite the cancellation.
            self.leave()
            await _finish_or_cancel(claiming)
            if not claiming.cancelled() and claiming.exception() is None:
                self._started(claiming.result())
            raise
        return self._started(claiming.result())

    def _started(self, run: Run | None) -> Run | None:
        if run is not None:
            self._start_run(run, self._suspicion)
        return run


async def _finish_or_cancel(claiming: asyncio.Task[Run | None]) -> None:
    try:
        await asyncio.wait({claiming}, timeout=CLAIM_GRACE_SECONDS)
    finally:
        claiming.cancel()
    await asyncio.wait({claiming})
