"""The loop with which a started service serves the stored schedules of its tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import timedelta

from recipes._base.lifecycle import start_detached
from recipes._base.loggers import get_logger
from recipes._core.host import Host
from recipes.client.client import Client
from recipes.client.retry import Retry
from recipes.client.session import check_ttl
from recipes.jobs.cron.schedule import digest
from recipes.jobs.cron.worker_list import WorkerList
from recipes.jobs.schedules.scheduler import Scheduler
from recipes.jobs.schedules.store import ScheduleStore
from recipes.service.declaration_record import Declaration
from recipes.service.health import FailingLoops
from recipes.service.keys import schedulers_prefix

logger = get_logger(__name__)

RESTART_SECONDS_MAX = 30.0


class SchedulerLoop:
    """Runs a :class:`~recipes.jobs.schedules.scheduler.Scheduler` for this process's tasks. It needs no slot."""

    def __init__(self, service: str, client: Client, host: Host, ttl: int | timedelta, failing: FailingLoops) -> None:
        self._service = service
        self._client = client
        self._host = host
        self._ttl = check_ttl(ttl)
        self._failing = failing
        self._queues: list[str] = []
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, declarations: Sequence[Declaration]) -> None:
        """Start the loop, or start it again because a task was declared late."""
        stores = [one.schedules for one in declarations if one.schedules is not None]
        queues = sorted(store.queue for store in stores)
        if queues != self._queues:
            self.stop()
            self._queues = queues
            task = start_detached(self._supervise(stores, digest("/".join(queues))), name="recipes-scheduler")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def stop(self) -> None:
        """Leave the schedules to other processes. A txn that is cut off is applied entirely or not at all."""
        self._queues = []
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Stop, and wait until the loop has ended."""
        self.stop()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _supervise(self, stores: Sequence[ScheduleStore], list_name: str) -> None:
        what = f"service {self._service}: the scheduler"
        prefix = schedulers_prefix(self._service, list_name)
        retry = Retry(logger, what, max_backoff=RESTART_SECONDS_MAX)
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        while not task.cancelling():  # an error during shutdown may replace the cancellation
            try:
                await Scheduler(stores, WorkerList(self._client, prefix, self._ttl, self._host, what=what)).run()
            except Exception:
                logger.exception("service %s: the %s failed; restarting it", self._service, "scheduler")
                await self._failing.backoff("scheduler", retry)
            else:
                return
