"""Stores the outcome of each trial, so that an interrupted or repeated campaign need not run it again."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass

from tests.campaigns.mutation.areas import product_modules
from tests.campaigns.mutation.line_index import RecordedTest
from tests.campaigns.mutation.mutants import Mutant
from tests.campaigns.mutation.workspace import HOME, Workspace, contents_hash, write_atomically

STORED = HOME / "outcomes"


@dataclass(frozen=True)
class Outcome:
    """How many tests were chosen for a mutant, and which of them killed it."""

    mutant: Mutant
    tests: int
    killer: str | None


class StoredOutcomes:
    """The outcomes of earlier trials. None of them holds after a change to the product.

    Until then, a kill holds while its test's file is unchanged. A survival holds while the same tests are chosen and no
    code in ``tests`` changes.
    """

    def __init__(self, workspace: Workspace) -> None:
        """The workspace must not hold a mutant."""
        self._root = workspace.root
        self._product = contents_hash(workspace.root, *product_modules(workspace.root))
        self._tests = contents_hash(workspace.root, *sorted(workspace.root.glob("tests/**/*.py")))

    def find(self, mutant: Mutant, tests: list[RecordedTest]) -> Outcome | None:
        """Return the stored outcome of a mutant, if it still holds."""
        path = STORED / _digest(mutant.name)
        if not path.exists():
            return None
        killer, inputs = json.loads(path.read_text())
        return Outcome(mutant, len(tests), killer) if inputs == self._inputs(mutant, killer, tests) else None

    def add(self, outcome: Outcome, tests: list[RecordedTest]) -> None:
        inputs = self._inputs(outcome.mutant, outcome.killer, tests)
        write_atomically(STORED / _digest(outcome.mutant.name), json.dumps([outcome.killer, inputs]))

    def remove(self, mutant: Mutant) -> None:
        (STORED / _digest(mutant.name)).unlink()

    def _inputs(self, mutant: Mutant, killer: str | None, tests: list[RecordedTest]) -> str:
        """Return a hash of all that an outcome depends on."""
        if killer is None:
            return _digest(self._product, mutant.source(), self._tests, *(test.node_id for test in tests))
        return _digest(self._product, mutant.source(), contents_hash(self._root, killer.partition("::")[0]))


def _digest(*texts: str) -> str:
    return hashlib.sha256("\0".join(texts).encode()).hexdigest()
