"""A cron job that runs external programs, for ``kvctl cron run``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from recipes._core.handlers.attempt import Handler
from recipes._core.handlers.host import Host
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
        await self._run_on(Host(), Handler(handler), lambda held: held, overlap, drain, retry_delay, finishes_runs=True)

    def time_text(self) -> str:
        """Return the server time in the format of run keys."""
        return time_text(from_timestamp(self._clock.estimate()))
