"""A timetable whose runs are programs, for ``kvctl cron run``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from recipes._parts.handling import handle
from recipes.cron import RUNS_MAX, Cron, _moment, _Overlap, _text
from recipes.cron.run_job import HeldRun


class ProgramCron(Cron):
    """A ``Cron`` whose handler gets the claim itself, since a program must not outlive it, and leaves a report there.

    Without ``retry``, a run whose process died is recorded as given up by the next process that looks.
    """

    async def run_programs(
        self, handler: Callable[[HeldRun], Awaitable[None]], *, overlap: _Overlap, retry_delay: float, drain: float
    ) -> None:
        """Do as :meth:`run` does, until cancelled."""
        self._runs.notices_deaths = True
        await handle(self._held_runs(overlap, retry_delay), handler, concurrency=RUNS_MAX, drain=drain)

    def time_text(self) -> str:
        """Return the servers' time, written as the times of runs are."""
        return _text(_moment(self._clock.estimate()))
