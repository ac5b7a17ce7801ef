"""Adapts a cron run to the handler runner: the outcome is recorded when ``async with`` exits."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType

from recipes._core.dispatcher import Lane
from recipes._core.telemetry import Attempt
from recipes.client.cancellation import closing
from recipes.jobs.cron.active_runs import ActiveRuns, Run
from recipes.jobs.cron.run_report import RunError, RunReport
from recipes.locks.fencing import Claim, Held
from recipes.locks.lock_loss import LossScope


class HeldRun(Held):
    """A run that a handler is executing. The body is cancelled if the run's session is lost.

    Args:
        job: The job's name.
        runs: The job's active runs.
        run: The run to execute.
        retry_at: Maps the attempt number of a failed run to its earliest retry time.
        lane: The lane whose slot the run holds until it ends.

    Attributes:
        report: Set by a handler that ran a program. If set, it determines whether the run failed.
    """

    def __init__(self, job: str, runs: ActiveRuns, run: Run, retry_at: Callable[[int], float], lane: Lane) -> None:
        session = run.claim.session
        super().__init__(Claim(session.client, run.claim.key, run.token), session, what=f"job {job!r} at {run.time}")
        self.run = run
        self.report: RunReport | None = None
        self._attempt = Attempt({"cron_job": job, "attempt": run.tries})
        self._runs = runs
        self._retry_at = retry_at
        self._lane = lane

    async def __aenter__(self) -> None:
        self._body = LossScope(self)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self._body.leave(kind)
        finally:
            self._dismiss()
            self._lane.release()
            failed = error is not None if self.report is None else self.report.failed
            if not failed:
                ending = self._runs.record_end(self.run, self.report)
            else:  # a cancelled run is retried immediately
                not_before = self._retry_at(self.run.tries) if isinstance(error, Exception | None) else 0
                details = self.report or (RunError.of(error) if isinstance(error, Exception) else None)
                ending = self._runs.record_failure(self.run, not_before, details)
            await closing(self.session.client, ending)

    def __repr__(self) -> str:
        return f"{self._what} (try {self.run.tries})"
