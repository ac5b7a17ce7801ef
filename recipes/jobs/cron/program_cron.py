"""A cron job that runs external programs, for ``kvctl cron run``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

from recipes._core.dispatcher import UNLIMITED
from recipes._core.handler_runner import handle
from recipes._core.host import STANDALONE
from recipes.jobs.cron.cron import Cron
from recipes.jobs.cron.held_run import HeldRun
from recipes.jobs.cron.schedule import from_timestamp, time_text
from recipes.jobs.cron.workers import Overlap


class ProgramCron(Cron):
    """A ``Cron`` whose handler receives the claim, to stop the program if the claim is lost and to attach a report.

    Without ``retry``, the next process to notice a crashed run records it as abandoned.
    """

    async def run_programs(
        self, handler: Callable[[HeldRun], Awaitable[None]], *, overlap: Overlap, retry_delay: float, drain: float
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
            async for held in self._held_runs(worker, retry_delay):
                yield held
            await asyncio.sleep(0)  # the task of the last run may not have started yet
            if running:
                await asyncio.wait(running)

        async with self._worker(overlap, STANDALONE) as worker:
            await handle(held_runs(), tracked, concurrency=UNLIMITED, drain=drain)

    def time_text(self) -> str:
        """Return the server time in the format of run keys."""
        return time_text(from_timestamp(self._clock.estimate()))
