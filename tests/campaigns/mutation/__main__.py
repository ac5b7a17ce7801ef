"""Plants a seeded sample of small bugs, one at a time, and lists those that no test catches.

Exits with 1 if the tests kill less than 90 % of the mutants that change behaviour.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
import tomllib
import zlib
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from queue import SimpleQueue
from random import Random

from tests.campaigns.mutation import line_index
from tests.campaigns.mutation.areas import AREAS, MODULES, ROOT, TEST_PATHS
from tests.campaigns.mutation.changes import changed_lines, files_written_with
from tests.campaigns.mutation.line_index import RecordedTest, choose_tests
from tests.campaigns.mutation.mutants import Mutant, mutants_of
from tests.campaigns.mutation.outcomes import Outcome, StoredOutcomes
from tests.campaigns.mutation.trial import find_killer, repeatable_failure
from tests.campaigns.mutation.workspace import Workspace, exclusive
from tests.campaigns.summary import print_summary
from tests.compatibility.released.checkout import LATEST
from tests.tools.release_check.fingerprint import fingerprint, git

SCORE_MIN = 0.9

EQUIVALENT = Path(__file__).with_name("equivalent.toml")


def seed_of(root: Path) -> int:
    """Return the seed of a checkout's commit.

    Uncommitted tests change the seed too. Otherwise, after tests were added for a sample's surviving mutants, the same
    sample would be drawn again and score too high.
    """
    tests = fingerprint(root, ("tests/*.py",))
    return zlib.crc32(f"{git(root, 'rev-parse', 'HEAD')} {tests}".encode())


def select(filters: list[str], count: int, seed: int, changed: dict[str, set[int]] | None = None) -> list[Mutant]:
    """Return a sample of the mutants that are in one of the named areas, or have one of the texts in their name.

    Args:
        changed: Draw from the statements on these lines of these modules, instead of from the areas' modules.
    """
    population = []
    for module in MODULES if changed is None else changed:
        # Skip the modules that no filter can match, because deriving the mutants of all modules takes many seconds.
        if candidates := [text for text in filters if _may_select(text, module)]:
            for mutant in mutants_of(module, (ROOT / module).read_text(encoding="utf-8")):
                is_in_scope = changed is None or not changed[module].isdisjoint(mutant.lines)
                if is_in_scope and any(text in AREAS or text in mutant.name for text in candidates):
                    population.append(mutant)
    if not population and any(filters):
        raise SystemExit(f"No mutant matches {' or '.join(filters)}. The areas are: {', '.join(AREAS)}.")
    print(f"Drawing {min(count, len(population))} of {len(population)} mutants with seed {seed}.", flush=True)
    # Ranking by name keeps the sample nearly the same when some functions change.
    ranked = sorted(population, key=lambda mutant: Random(f"{seed} {mutant.name}").random())
    return list(islice(filter(Mutant.compiles, ranked), count))


def _may_select(text: str, module: str) -> bool:
    """Return False if a filter names another area, or another file."""
    if text in AREAS:
        return AREAS[text] is MODULES.get(module)
    stem, suffix, _ = text.partition(".py")
    return not suffix or module.endswith(stem + suffix)


def try_all(
    mutants: list[Mutant], index: list[RecordedTest], workspaces: list[Workspace], seconds_max: float
) -> list[Outcome]:
    """Try one mutant at a time in each workspace, unless its outcome is already known."""
    stored = StoredOutcomes(workspaces[0])
    idle: SimpleQueue[Workspace] = SimpleQueue()
    for workspace in workspaces:
        idle.put(workspace)

    def try_one(mutant: Mutant) -> Outcome:
        began = time.monotonic()
        tests = choose_tests(index, mutant, seconds_max, files_written_with(ROOT, mutant.module, mutant.lines))
        outcome = stored.find(mutant, tests)
        note = "stored"
        if outcome is None:
            workspace = idle.get()
            try:
                outcome = Outcome(mutant, len(tests), find_killer(workspace, mutant, tests))
            finally:
                idle.put(workspace)
            stored.add(outcome, tests)
            note = f"{time.monotonic() - began:.0f} s"
        print(f"{mutant.name}: {f'killed by {outcome.killer}' if outcome.killer else 'SURVIVED'} ({note})", flush=True)
        return outcome

    with ThreadPoolExecutor(len(workspaces)) as pool:
        outcomes = list(pool.map(try_one, mutants))
    killers = {outcome.killer for outcome in outcomes}
    if unreliable := repeatable_failure(workspaces[0], [test for test in index if test.node_id in killers]):
        for outcome in outcomes:
            if outcome.killer == unreliable:
                stored.remove(outcome.mutant)
        sys.exit(f"{unreliable} also fails without a mutant, so its kills prove nothing; see {workspaces[0].log}")
    return outcomes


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
    parser.add_argument("only", nargs="*", help=f"areas ({', '.join(AREAS)}), or parts of mutants' names")
    parser.add_argument(
        "--since",
        metavar="COMMIT",
        help='mutate the lines of any module that have changed since this commit; "release" means the last release',
    )
    parser.add_argument("--mutants", type=int, default=120, help="the size of the sample (default: %(default)s)")
    parser.add_argument(
        "--seed", type=int, help="repeats an earlier sample (default: a seed that is taken from the commit)"
    )
    parser.add_argument("--jobs", type=int, default=2 * (os.cpu_count() or 1), help="parallel runs of pytest")
    parser.add_argument("--tests", nargs="+", default=TEST_PATHS, help="directories and files of tests to use")
    parser.add_argument(
        "--seconds", type=float, default=60, help="a mutant's tests take at most this long (default: %(default)s)"
    )
    options = parser.parse_args()
    if sys.platform != "linux":
        parser.error("this campaign needs Linux")
    commit = LATEST if options.since == "release" else options.since
    changed = None if commit is None else changed_lines(ROOT, commit)
    seed = seed_of(ROOT) if options.seed is None else options.seed
    # Without `--only`, filter by the empty string, which matches every mutant's name.
    mutants = select(options.only or [""], options.mutants, seed, changed)
    if not mutants:
        print_summary("no changed line has a mutant")
        return 0
    workspaces = [Workspace(number) for number in range(options.jobs)]
    index = line_index.load(workspaces[0], options.tests, mutants, options.jobs)
    outcomes = try_all(mutants, index, workspaces, options.seconds)
    return 0 if report(outcomes, read_equivalent()) else 1


if __name__ == "__main__":
    with exclusive():
        sys.exit(main())
