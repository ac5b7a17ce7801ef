"""The file of results. For each step, it has the attempts on the version that the step last ran on."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.tools.release_check.fingerprint import RESULTS_FILE, fingerprint_of_step
from tests.tools.release_check.step import Step


@dataclass(frozen=True)
class Attempt:
    """One finished run of a step. ``text`` is its result if it passed, and otherwise the reason."""

    command: str
    fingerprint: str
    version: str
    commit: str
    date: str
    machine: str
    passed: bool
    text: str
    seconds: int


class Results:
    """The results that are stored in a checkout."""

    def __init__(self, root: Path) -> None:
        self._root = root
        stored = json.loads((root / RESULTS_FILE).read_text())
        self._attempts = {name: [Attempt(**each) for each in attempts] for name, attempts in stored.items()}

    def attempts(self, step: Step) -> list[Attempt]:
        """Return a step's attempts, oldest first."""
        return self._attempts.get(step.name, [])

    def latest(self, step: Step) -> Attempt | None:
        """Return a step's last attempt, unless its command has changed since, for example to a larger size."""
        attempts = self.attempts(step)
        return attempts[-1] if attempts and attempts[-1].command == step.command else None

    def describe(self, step: Step) -> str:
        """Return the text of a step's last attempt. A pass also says how many attempts failed before it."""
        latest = self.latest(step)
        if latest is None:
            return "not run"
        failures = sum(not attempt.passed for attempt in self.attempts(step))
        if latest.passed and failures:
            return f"{latest.text} (after {failures} failed {'attempt' if failures == 1 else 'attempts'})"
        return latest.text

    def remaining(self, steps: list[Step]) -> list[Step]:
        """Return the steps that have not passed on the present code."""

        def has_passed(step: Step) -> bool:
            latest = self.latest(step)
            if latest is None or not latest.passed:
                return False
            return latest.fingerprint == fingerprint_of_step(self._root, step)

        return [step for step in steps if not has_passed(step)]

    def add(self, step: Step, attempt: Attempt) -> None:
        """Store an attempt, and forget the step's attempts on other versions."""
        earlier = [each for each in self.attempts(step) if each.version == attempt.version]
        self._attempts[step.name] = [*earlier, attempt]
        stored = {name: list(map(asdict, attempts)) for name, attempts in sorted(self._attempts.items())}
        # The file is replaced in one rename, so that an interruption cannot destroy hours of results.
        path = self._root / RESULTS_FILE
        draft = path.with_suffix(".part")
        draft.write_text(json.dumps(stored, indent=2) + "\n")
        draft.replace(path)
