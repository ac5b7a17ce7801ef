"""A problem, and the list of a client's current ones. Recipes report them through :mod:`recipes._core.problems`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class Problem:
    """A lasting state in which something that a service has declared does not do its job.

    Attributes:
        kind: An identifier for alerts, such as ``"shard_stopped"``.
        subject: What is affected.
        cause: What is wrong.
        remedy: What to do about it.
        since: When it began, by the clock of its process.
    """

    kind: str
    subject: str
    cause: str
    remedy: str
    since: datetime

    def __str__(self) -> str:
        return f"{self.subject}: {self.cause}; {self.remedy}"


class Report(NamedTuple):
    """A problem in a list.

    Attributes:
        expires_at: When it ends by itself, on the monotonic clock.
        is_inherited: Whether a forked child has it too.
    """

    problem: Problem
    expires_at: float
    is_inherited: bool


class ProblemList:
    """The problems of the recipes on one client, by reporter. Safe on any thread, and takes no lock."""

    def __init__(self) -> None:
        self._reports: dict[object, Report] = {}
        self._listeners: dict[Callable[[], None], None] = {}

    def listen(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call ``listener()`` after each change, on the thread that makes it. Return a function that ends this."""
        self._listeners[listener] = None
        return lambda: self._listeners.pop(listener, None)

    def current(self, now: float) -> list[Report]:
        """Return the reports that have not expired, oldest first."""
        return [report for report in self._reports.copy().values() if now < report.expires_at]

    def get(self, reporter: object, now: float) -> Problem | None:
        """Return a reporter's problem, if it has one."""
        report = self._reports.get(reporter)
        return report.problem if report is not None and now < report.expires_at else None

    def put(self, reporter: object, report: Report, now: float) -> None:
        """Add or replace a reporter's problem."""
        if reporter not in self._reports:
            self._drop(lambda other: other.expires_at <= now)
        self._reports[reporter] = report
        self._notify()

    def remove(self, reporter: object) -> None:
        """Remove a reporter's problem, if it has one."""
        if self._reports.pop(reporter, None) is not None:
            self._notify()

    def after_fork(self) -> None:
        """Forget the problems of what runs only in the parent."""
        self._listeners = {}
        self._drop(lambda report: not report.is_inherited)

    def _drop(self, matches: Callable[[Report], bool]) -> None:
        for reporter, report in self._reports.copy().items():
            if matches(report):
                self._reports.pop(reporter, None)

    def _notify(self) -> None:
        for listener in self._listeners.copy():
            listener()
