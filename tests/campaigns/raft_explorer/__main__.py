"""Explores the Raft core exhaustively and then randomly. On a violation, prints its steps and exits with 1."""

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections import Counter
from typing import NoReturn

from tests.campaigns.raft_explorer.counterexample import Counterexample
from tests.campaigns.raft_explorer.exhaustive import ExhaustiveSearch
from tests.campaigns.raft_explorer.random_search import RandomRun
from tests.campaigns.raft_explorer.scenarios import SCENARIOS
from tests.campaigns.summary import print_summary

COMMAND = "python -m tests.campaigns.raft_explorer"


def fail(counterexample: Counterexample, arguments: str) -> NoReturn:
    print(f"Found a violation. To repeat it: {COMMAND} {arguments}", flush=True)
    print(counterexample.shrink())
    sys.exit(1)


def search_exhaustively(name: str) -> int:
    """Search one scenario, and return its number of states."""
    began = time.process_time()
    search = ExhaustiveSearch(SCENARIOS[name])
    if counterexample := search.run():
        fail(counterexample, f"--scenarios {name}")
    print(f"{name}: {search.state_count:,} states in {time.process_time() - began:.0f} s of CPU time", flush=True)
    return search.state_count


def search_randomly(seed: int, seconds: float) -> int:
    """Play runs with consecutive seeds, and return their number of steps."""
    counts: Counter[str] = Counter()
    deadline = time.process_time() + seconds
    while time.process_time() < deadline:
        run = RandomRun(seed)
        if counterexample := run.run():
            fail(counterexample, f"--scenarios --seed {seed}")
        counts += run.counts()
        seed += 1
    if counts:
        print("random search:", ", ".join(f"{count:,} {name}" for name, count in counts.items()))
    return counts["steps"]


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument(
        "--scenarios",
        nargs="*",
        choices=SCENARIOS,
        default=list(SCENARIOS),
        metavar="NAME",
        help="search only some, or none, of: %(choices)s",
    )
    parser.add_argument("--seconds", type=float, default=60, help="the CPU time of the random search (default: 60)")
    parser.add_argument("--seed", type=int, default=0, help="the first seed of the random search")
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    states = sum(map(search_exhaustively, arguments.scenarios))
    steps = search_randomly(arguments.seed, arguments.seconds)
    print_summary(
        f"{states:,} states of {len(arguments.scenarios)} exhaustive scenarios and {steps:,} random steps; 0 violations"
    )


if __name__ == "__main__":
    main()
