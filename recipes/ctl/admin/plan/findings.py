"""What a plan consists of."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from recipes._runtime.denied_requests import IfPermitted
from recipes.errors import RecipeError

NAMES_SHOWN_MAX = 10


@dataclass(frozen=True, slots=True)
class Finding:
    """One effect of a deploy, as a finding or as a warning.

    Attributes:
        kind: A stable name for programs.
        remedy: The choices. Only a warning, or a finding that needs a decision, has any.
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


@dataclass(frozen=True, slots=True)
class Advice:
    """A risky default, and the declarations that rely on it. It does not depend on the store."""

    kind: str
    subjects: list[str]
    effect: str
    remedy: str


@dataclass(slots=True)
class Plan:
    """Collects the results of the checks."""

    findings: list[Finding] = field(default_factory=list)
    warnings: list[Finding] = field(default_factory=list)
    advice: list[Advice] = field(default_factory=list)
    unchecked: list[Unchecked] = field(default_factory=list)

    def add(self, finding: Finding) -> None:
        """Add a finding."""
        self.findings.append(finding)

    def warn(self, warning: Finding) -> None:
        """Add a warning, which stops a pipeline only with ``--strict``."""
        self.warnings.append(warning)

    def skip(self, subject: str, reason: str) -> None:
        """Note what was not checked."""
        self.unchecked.append(Unchecked(subject, reason))

    @contextmanager
    def checking(self, subject: str) -> Iterator[None]:
        """Skip the rest of a check if one of its reads is denied. Any other failure fails the whole plan."""
        with IfPermitted() as reads:
            yield
        if reads.denial:
            self.skip(subject, "this user may not read the keys")

    @contextmanager
    def looking_for_warnings(self, subject: str) -> Iterator[None]:
        """Skip the rest of a check if it fails. A check that only warns must not fail the plan."""
        try:
            with self.checking(subject):
                yield
        except RecipeError as error:
            self.skip(subject, str(error))
        except Exception as error:
            # A model's validators can raise anything. Show only the type, because the message may quote a secret.
            self.skip(subject, f"the check failed with {type(error).__name__}")


def listed(names: Iterable[str]) -> str:
    """Return the first few of some names, in order.

    >>> listed("bab"), listed("abcdefghijkl")
    ('a, b', 'a, b, c, d, e, f, g, h, i, j and 2 more')
    """
    ordered = sorted(set(names))
    rest = len(ordered) - NAMES_SHOWN_MAX
    return ", ".join(ordered[:NAMES_SHOWN_MAX]) + (f" and {rest:,} more" if rest > 0 else "")
