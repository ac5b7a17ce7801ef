"""Plants a seeded sample of small bugs, one at a time, and lists those that no test catches.

Exits with 1 if the tests kill less than 90 % of the mutants that change behaviour.
"""

from __future__ import annotations

import argparse
import os
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from queue import SimpleQueue
from random import Random

from tests.campaigns.mutation import line_index
from tests.campaigns.mutation.areas import AREAS, MODULES, ROOT
from tests.campaigns.mutation.line_index import RecordedTest, choose_tests
from tests.campaigns.mutation.mutants import Mutant, mutants_of
from tests.campaigns.mutation.trial import find_killer, first_failure
from tests.campaigns.mutation.workspace import Workspace, exclusive
from tests.campaigns.summary import print_summary

SCORE_MIN = 0.9

TEST_PATHS = [
    "tests/recipes",
    "tests/lease",
    "tests/raft",
    "tests/storage",
    "tests/mvcc",
    "tests/auth",
    "tests/node/test_authorization.py",
    "tests/node/test_auth_replication.py",
]

EQUIVALENT = Path(__file__).with_name("equivalent.toml")


@dataclass(frozen=True)
class Outcome:
    """How many tests were chosen for a mutant, and which of them killed it."""

    mutant: Mutant
    tests: int
    killer: str | None


def select(filters: list[str], count: int, seed: int) -> list[Mutant]:
    """Return a sample of the mutants that are in one of the named areas, or have one of the texts in their name."""

    population = []
    for module in MODULES:
        # Deriving the mutants of all modules takes many seconds.
        if candidates := [text for text in filters if _may_select(text, module)]:
            mutants = mutants_of(module, (ROOT / module).read_text(encoding="utf-8"))
            population += [one for one in mutants if any(text in AREAS or text in one.name for text in candidates)]
    if not population:
        raise SystemExit(f"No mutant matches {' or '.join(filters)}. The areas are: {', '.join(AREAS)}.")
    print(f"Drawing {min(count, len(population))} of {len(population)} mutants with seed {seed}.", flush=True)
    # Ranking by name keeps the sample nearly the same when some functions change.
    ranked = sorted(population, key=lambda mutant: Random(f"{seed} {mutant.name}").random())
    return list(islice(filter(Mutant.compiles, ranked), count))


def _may_select(text: str, module: str) -> bool:
    """Return False if a filter names another area, or another file."""
    if text in AREAS:
        return AREAS[text] is MODULES[module]
    stem, suffix, _ = text.partition(".py")
    return not suffix or module.endswith(stem + suffix)


def try_all(
    mutants: list[Mutant], index: list[RecordedTest], workspaces: list[Workspace], seconds_max: float
) -> list[Outcome]:
    """Try one mutant at a time in each workspace."""
    idle: SimpleQueue[Workspace] = SimpleQueue()
    for workspace in workspaces:
        idle.put(workspace)

    def try_one(mutant: Mutant) -> Outcome:
        tests = choose_tests(index, mutant, seconds_max)
        workspace = idle.get()
        try:
            killer = find_killer(workspace, mutant, tests)
        finally:
            idle.put(workspace)
        print(f"{mutant.name}: {f'killed by {killer}' if killer else 'SURVIVED'}", flush=True)
        return Outcome(mutant, len(tests), killer)

    with ThreadPoolExecutor(len(workspaces)) as pool:
        return list(pool.map(try_one, mutants))


def report(outcomes: list[Outcome], equivalent: set[tuple[str, str]]) -> bool:
    """Print the survivors and the score, and return whether the score is high enough."""
    survivors = []
    killed = 0
    for outcome in sorted(outcomes, key=lambda outcome: outcome.mutant.name):
        mutant = outcome.mutant
        if (mutant.name, mutant.change()) in equivalent:
            if outcome.killer is not None:
                print(f"\n{mutant.name} is listed as equivalent, but {outcome.killer} fails on it; correct one of them")
        elif outcome.killer is not None:
            killed += 1
        else:
            survivors.append(mutant)
            print(f"\n{mutant.name} (line {mutant.lines.start}) survived {outcome.tests} tests:\n{mutant.change()}")
    counted = killed + len(survivors)
    score = killed / counted if counted else 1.0
    print()
    print_summary(
        f"the tests killed {killed} of {counted} mutants that change behaviour ({100 * score:.1f} %); "
        f"{len(outcomes) - counted} more were judged equivalent"
    )
    return score >= SCORE_MIN


def read_equivalent() -> set[tuple[str, str]]:
    """Return the name and the changed lines of each mutant that was judged equivalent."""
    entries = tomllib.loads(EQUIVALENT.read_text(encoding="utf-8"))["mutants"]
    return {(entry["name"], entry["change"].strip()) for entry in entries}


def main() -> int:
    """Return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.mutation", description=__doc__)
    parser.add_argument(
        "only", nargs="*", default=list(AREAS), help=f"areas ({', '.join(AREAS)}), or parts of mutants' names"
    )
    parser.add_argument("--mutants", type=int, default=120, help="the size of the sample (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="selects the sample (default: %(default)s)")
    parser.add_argument("--jobs", type=int, default=2 * (os.cpu_count() or 1), help="parallel runs of pytest")
    parser.add_argument("--tests", nargs="+", default=TEST_PATHS, help="directories and files of tests to use")
    parser.add_argument(
        "--seconds", type=float, default=60, help="a mutant's tests take at most this long (default: %(default)s)"
    )
    options = parser.parse_args()
    if sys.platform != "linux":
        parser.error("this campaign needs Linux")
    mutants = select(options.only, options.mutants, options.seed)
    workspaces = [Workspace(number) for number in range(options.jobs)]
    index = line_index.load(workspaces[0], options.tests, options.jobs)
    outcomes = try_all(mutants, index, workspaces, options.seconds)
    killers = {outcome.killer for outcome in outcomes}
    if unreliable := first_failure(workspaces[0], [test for test in index if test.node_id in killers]):
        sys.exit(f"{unreliable} also fails without a mutant, so its kills prove nothing; see {workspaces[0].log}")
    return 0 if report(outcomes, read_equivalent()) else 1


if __name__ == "__main__":
    with exclusive():
        sys.exit(main())
