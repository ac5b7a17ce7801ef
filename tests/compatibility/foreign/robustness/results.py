"""What became of runs: the verdict on each, and their sum."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

CHECKS = ("linearization", "watch", "serializable", "hashes")
FAILING = ("violation", "broken", "undecided")
VERDICTS = ("clean", "slow", *FAILING)


@dataclass(frozen=True, slots=True)
class RunResult:
    """The facts of a run.

    Attributes:
        number: chooses fault, load and settings.
        fault: what was done to the cluster.
        load: what the clients did.
        checks: what the suite said of each of :data:`CHECKS`; empty if it did not get that far.
        error: what else went wrong: a member ended by itself, the cluster did not recover, the run gave no result.
        slow: whether fewer requests a second were answered before the fault than the suite demands.
        answered: requests before, during and after the fault.
        failed: requests without an answer, or with an error.
        events: what watchers got.
        leaders: terms in which something was committed.
        transfers: snapshots that members were sent.
    """

    number: int
    fault: str = "unknown"
    load: str = "unknown"
    checks: dict[str, str] = field(default_factory=dict)
    error: str = ""
    slow: bool = False
    answered: Sequence[int] = (0, 0, 0)
    failed: int = 0
    events: int = 0
    leaders: int = 0
    transfers: int = 0

    def violates(self, check: str) -> bool:
        """Return whether a check came to its end and failed."""
        return self.checks.get(check, "").startswith("Failure")

    @property
    def verdict(self) -> str:
        """One of :data:`VERDICTS`. Being slow excuses nothing, and a check that timed out has not passed."""
        if any(map(self.violates, CHECKS)):
            return "violation"
        if self.error:
            return "broken"
        if any(self.checks.get(check) != "Success" for check in CHECKS):
            return "undecided"
        return "slow" if self.slow else "clean"

    def __str__(self) -> str:
        findings = [f"{check}: {said}" for check, said in self.checks.items() if said not in ("", "Success")]
        answered = " + ".join(map(str, self.answered))
        head = f"{self.verdict:<9} {self.fault:<18} {self.load:<15} {answered} answers"
        return "; ".join(filter(None, [head, *findings, self.error]))


def summary(results: Sequence[RunResult]) -> str:
    """Return a table of verdicts by fault, and what the clean runs went through."""
    rows = [("fault", *VERDICTS)]
    for fault in [*sorted({result.fault for result in results}), "all"]:
        counts = Counter(result.verdict for result in results if fault in (result.fault, "all"))
        rows.append((fault, *(str(counts[verdict]) for verdict in VERDICTS)))
    table = "\n".join(f"{name:<18}" + "".join(f"{cell:>11}" for cell in cells) for name, *cells in rows)
    clean = [result for result in results if result.verdict == "clean"]
    before, during, after = (sum(result.answered[phase] for result in clean) for phase in range(3))
    return (
        f"{table}\nIn the clean runs: {before + during + after:,} requests answered "
        f"({before:,} before, {during:,} during, {after:,} after faults), "
        f"{sum(result.failed for result in clean):,} failed; {sum(result.events for result in clean):,} watch events, "
        f"{sum(result.leaders - 1 for result in clean):,} new leaders, "
        f"{sum(result.transfers for result in clean):,} snapshot transfers."
    )
