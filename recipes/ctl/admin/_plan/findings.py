"""What a plan consists of."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from kvserver.errors import Code
from recipes.errors import ClientError


@dataclass(frozen=True, slots=True)
class Finding:
    """One effect of a deploy.

    Attributes:
        kind: A stable name for programs.
        remedy: The choices. Only a finding that needs a decision has any.
        commands: The commands that the remedy refers to.
        count: The number of jobs, messages, schedules or key ranges that it is about.
    """

    kind: str
    subject: str
    effect: str
    remedy: str = ""
    commands: tuple[str, ...] = ()
    count: int | None = None

    @property
    def needs_decision(self) -> bool:
        """Whether a pipeline should stop."""
        return bool(self.remedy)


@dataclass(frozen=True, slots=True)
class Unchecked:
    """Something that was not checked, or only in part."""

    subject: str
    reason: str


@dataclass(slots=True)
class Plan:
    """Collects the results of the checks."""

    findings: list[Finding] = field(default_factory=list)
    unchecked: list[Unchecked] = field(default_factory=list)

    def add(self, finding: Finding) -> None:
        """Add a finding."""
        self.findings.append(finding)

    def skip(self, subject: str, reason: str) -> None:
        """Note what was not checked."""
        self.unchecked.append(Unchecked(subject, reason))

    @contextmanager
    def checking(self, subject: str) -> Iterator[None]:
        """Skip the rest of a check if one of its reads is denied. Any other failure fails the whole plan."""
        try:
            yield
        except ClientError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
            self.skip(subject, "this user may not read the keys")
