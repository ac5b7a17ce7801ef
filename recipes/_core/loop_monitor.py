"""Starts a recipe's background loops, and reports a problem for each one that ends unexpectedly.

A loop ends as expected if it returns, or if its own task is cancelled. Nothing restarts a loop that has ended in any
other way, so its problem lasts until the recipe starts that loop again or is closed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from contextvars import Context
from typing import Any

from recipes._core.problems import ProblemReporter
from recipes._runtime.event_loops.background import is_stopped_by_exit
from recipes._runtime.failures import failure_of
from recipes._runtime.lifecycle import is_unexpected, log_if_failed, start_detached
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client

logger = get_logger("recipes.background")


class LoopMonitor:
    """The background loops of one recipe. The recipe cancels their tasks itself, and then calls :meth:`close`.

    Args:
        client: The recipe's client.
        subject: What the loops work for, such as ``"configuration shop"``.
    """

    def __init__(self, client: Client, subject: str) -> None:
        self._client = client
        self._subject = subject
        self._problems: dict[str, ProblemReporter] = {}

    def start(self, work: Coroutine[Any, Any, None], job: str, *, name: str | None = None) -> asyncio.Task[None]:
        """Run a loop in a detached task.

        Args:
            job: Completes "the loop that", as in ``"runs its health check"``. It replaces an earlier loop of this job.
            name: The task's name.
        """
        if (earlier := self._problems.get(job)) is not None:
            earlier.clear()
        problem = ProblemReporter(self._client, logger, "loop_ended", self._subject)
        self._problems[job] = problem

        def ended(task: asyncio.Task[None]) -> None:
            if self._problems.get(job) is not problem:
                log_if_failed(task)
            elif (error := failure_of(task)) is not None:
                problem.report(
                    f"the loop that {job} has ended after an unexpected error ({type(error).__name__})",
                    "restart the process, and see its log for the traceback",
                    error=error,
                    # An exit or a closed client usually means that the program is ending, which needs no warning.
                    level=logging.ERROR if is_unexpected(error) and not is_stopped_by_exit(error) else logging.INFO,
                )

        task = start_detached(work, name=name, log_failure=False)
        task.add_done_callback(ended, context=Context())
        return task

    def close(self) -> None:
        """End the problems, because the loops are no longer needed. The monitor can be used again."""
        problems = self._problems
        self._problems = {}
        for problem in problems.values():
            problem.discard()
