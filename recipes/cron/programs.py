"""A timetable whose runs are programs, for ``kvctl cron run``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from recipes.cron import Cron, _moment, _Overlap
from recipes.cron.run_job import HeldRun
from recipes.cron.schedule import time_text


class ProgramCron(Cron):
    """A ``Cron`` whose handler gets the claim itself, since a program must not outlive it, and leaves a report there.

    Without ``retry``, a run whose process died is recorded as given up by the next process that looks.
    """

    async def run_programs(
        self, handler: Callable[[HeldRun], Awaitable[None]], *, overlap: _Overlap, retry_delay: float, drain: float
    ) -> None:
        """Do as :meth:`run` does, until cancelled."""
        self._runs.notices_deaths = True
        await self._serve(handler, overlap, retry_delay, drain)

    def time_text(self) -> str:
        """Return the servers' time, written as the times of runs are."""
        return time_text(_moment(self._clock.estimate()))
