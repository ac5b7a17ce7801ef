"""A cron job that runs external programs, for ``kvctl cron run``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

from recipes._core.handler_runner import handle
from recipes.jobs.cron.cron import RUNS_MAX, Cron, _moment, _Overlap
from recipes.jobs.cron.held_run import HeldRun
from recipes.jobs.cron.schedule import time_text
from recipes.jobs.cron.workers import registered


class ProgramCron(Cron):
    """A ``Cron`` whose handler receives the claim, to stop the program if the claim is lost and to attach a report.

    Without ``retry``, the next process to notice a crashed run records it as abandoned.
    """

    async def run_programs(
        self, handler: Callable[[HeldRun], Awaitable[None]], *, overlap: _Overlap, retry_delay: float, drain: float
    ) -> None:
        """Like :meth:`run`, until cancelled. After :meth:`close`, active runs finish without a deadline."""
        self._runs.detects_crashes = True
        running: set[asyncio.Task[object]] = set()

        async def tracked(held: HeldRun) -> None:
            task = asyncio.current_task()
            assert task is not None, "a coroutine runs in a task"
            running.add(task)
            task.add_done_callback(running.remove)
            await handler(held)

        async def held_runs() -> AsyncIterator[HeldRun]:
            async for held in self._held_runs(overlap, retry_delay):
                yield held
            await asyncio.sleep(0)  # the task of the last run may not have started yet
            if running:
                await asyncio.wait(running)

        async with registered(self._client, self.name, self._ttl):
            await handle(held_runs(), tracked, concurrency=RUNS_MAX, drain=drain)

    def time_text(self) -> str:
        """Return the server time in the format of run keys."""
        return time_text(_moment(self._clock.estimate()))
