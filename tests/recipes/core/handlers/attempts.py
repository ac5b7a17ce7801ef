"""Runs one attempt without a recipe around it."""

from __future__ import annotations

from recipes._core.handlers.attempt import Attempt, Handler
from recipes._core.handlers.dispatcher import Dispatcher
from recipes._core.handlers.handler_runner import Runner
from recipes._core.telemetry import AttemptTrace


class RecordedAttempt(Attempt):
    failure = None

    async def _settle(self, failure):
        self.failure = failure


async def attempt_once(function, item=1, timeout=None) -> None:
    """Call a function as a handler, and raise what its item is settled with. A cancellation drains it immediately."""
    runner = Runner(Dispatcher(), 1)
    attempt = RecordedAttempt(runner, Handler.checked(function, timeout), item)
    attempt.trace = AttemptTrace({"attempt": 1, "cron_job": "x"})
    await runner.reserve()
    runner.lane.start(attempt)
    try:
        await runner.until_idle()
    finally:
        await runner.drain(0)
    if attempt.failure is not None:
        raise attempt.failure
