"""How a recipe reports a problem: a lasting state in which it does not do its job.

A problem is logged when it begins and when it ends, and is counted in the gauge ``recipes.problems``. On a service's
client it also appears in ``svc.health()`` and in the store (:mod:`recipes.service.monitoring.problem_record`).

A problem that keeps coming and going logs at most three warnings per minute.
"""

from __future__ import annotations

import logging
import math
from datetime import UTC, datetime

from recipes._runtime.instruments import report_problem_kind
from recipes._runtime.problem import Problem, Report
from recipes.client.client import Client
from recipes.client.lease_clock import now

FLAPPING_WARNINGS = 3
FLAPPING_SECONDS = 60.0
"""After ``FLAPPING_WARNINGS`` warnings within this time, a problem's changes are not logged after the last warning."""


class ProblemReporter:
    """Reports one kind of problem for one subject. Safe on any thread. Its owner calls :meth:`discard` when it closes.

    Args:
        client: The recipe's client.
        logger: The recipe's logger.
        kind: A constant, since it is a metric label.
        subject: What is affected, such as ``"group 'billing' of topic 'orders'"``.
        inherited: Whether a forked child has the problem too, as with a view that resumes there.
    """

    def __init__(
        self, client: Client, logger: logging.Logger, kind: str, subject: str, *, inherited: bool = False
    ) -> None:
        self._problems = client._problems
        self._logger = logger
        self._kind = kind
        self._subject = subject
        self._is_inherited = inherited
        self._warned_at: list[float] = []
        # This is True while the last line that was logged says that the problem is active.
        self._is_logged = False

    @property
    def is_active(self) -> bool:
        """Whether the problem was reported, and has not ended."""
        return self._problems.get(self, now()) is not None

    def report(
        self,
        cause: str,
        remedy: str,
        *,
        error: BaseException | None = None,
        seconds: float = math.inf,
        level: int = logging.WARNING,
    ) -> None:
        """Begin the problem with a warning, or update its texts without one.

        Args:
            cause: What is wrong. The texts are stored, so they must contain no secret or payload.
            remedy: What to do about it.
            error: An exception whose traceback belongs in the log.
            seconds: After this time the problem ends by itself, unless it is reported again.
            level: The level of the log record.
        """
        earlier = self._problems.get(self, now())
        since = datetime.now(UTC) if earlier is None else earlier.since
        problem = Problem(self._kind, self._subject, cause, remedy, since)
        self._problems.put(self, Report(problem, now() + seconds, self._is_inherited), now())
        if earlier is not None:
            return
        report_problem_kind(self._problems, self._kind)
        if not self._is_flapping():
            self._warned_at = [*self._warned_at, now()][-FLAPPING_WARNINGS:]
            self._is_logged = True
            self._logger.log(level, "%s: %s; %s", self._subject, cause, remedy, exc_info=error, extra=self._fields)

    def clear(self) -> None:
        """End the problem, if it is active, and log that."""
        self._problems.remove(self)
        if self._is_logged and not self._is_flapping():
            self._is_logged = False
            self._logger.info("%s: resolved (%s)", self._subject, self._kind.replace("_", " "), extra=self._fields)

    def discard(self) -> None:
        """End the problem without a log line. The next report is logged as a new problem."""
        self._problems.remove(self)
        self._warned_at = []
        self._is_logged = False

    @property
    def _fields(self) -> dict[str, str]:
        return {"problem": self._kind}

    def _is_flapping(self) -> bool:
        return len(self._warned_at) == FLAPPING_WARNINGS and now() - self._warned_at[0] < FLAPPING_SECONDS
