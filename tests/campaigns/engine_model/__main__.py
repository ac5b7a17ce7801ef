"""The model test.

python -m tests.campaigns.engine_model --seeds 1000 --jobs 2         all scenarios; shrinks each rule's first failure
python -m tests.campaigns.engine_model pubsub --seed 17 --trace      one seed, with all that happens in it
python -m tests.campaigns.engine_model locks --script 'Script(...)'  a script as it was printed, likewise
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import zlib
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from inspect import getmodule
from itertools import chain
from multiprocessing import get_context

from tests.campaigns.engine_model import script as scripts
from tests.campaigns.engine_model.campaign import play, prepare, shrunk
from tests.campaigns.engine_model.config import HotReload
from tests.campaigns.engine_model.discovery import Discovery
from tests.campaigns.engine_model.locks import Locks
from tests.campaigns.engine_model.pubsub.forced_series import ForcedSeries
from tests.campaigns.engine_model.pubsub.simulation import PubSub
from tests.campaigns.engine_model.pubsub.small_topic import SmallTopic
from tests.campaigns.engine_model.simulation import Result, Simulation
from tests.campaigns.engine_model.tasks.simulation import Tasks
from tests.campaigns.summary import print_summary

SCENARIOS: dict[str, type[Simulation]] = {
    "tasks": Tasks,
    "pubsub": PubSub,
    "series": ForcedSeries,
    "backlog": SmallTopic,
    "config": HotReload,
    "discovery": Discovery,
    "locks": Locks,
}

SEEDS_SHOWN = 12

BATCH_SEEDS = 25
"""How many seeds share a child. It never frees their memory."""


def _play_seeds(scenario: type[Simulation], seeds: range) -> list[Result]:
    return play(scenario, [scenario.script_of(seed) for seed in seeds])


def _results(scenario: type[Simulation], seeds: range, jobs: int) -> Iterator[Result]:
    batches = [seeds[start : start + BATCH_SEEDS] for start in range(0, len(seeds), BATCH_SEEDS)]
    play_batch = partial(_play_seeds, scenario)
    if jobs == 1:
        prepare(scenario)
        yield from chain.from_iterable(map(play_batch, batches))
        return
    with ProcessPoolExecutor(jobs, get_context("fork"), initializer=partial(prepare, scenario)) as pool:
        yield from chain.from_iterable(pool.map(play_batch, batches))
    prepare(scenario)


def _run_seeds(scenario: type[Simulation], seeds: range, jobs: int, *, shrinks: bool) -> int:
    failures = defaultdict(list)
    events = 0
    seconds = 0.0
    digest = 0
    for count, result in enumerate(_results(scenario, seeds, jobs), 1):
        events += result.events
        seconds += result.seconds
        digest = zlib.crc32(result.digest.to_bytes(4), digest)
        for violation in result.violations:
            failures[violation.rule].append(seeds[count - 1])
            print(f"seed {seeds[count - 1]}: {violation}", flush=True)
        if count % 100 == 0:
            print(f"{count} seeds done", flush=True)
    for rule, failed in sorted(failures.items()):
        print(f"{rule}: {len(failed)} seeds, first {failed[:SEEDS_SHOWN]}")
        if shrinks:
            script, violation = shrunk(scenario, scenario.script_of(failed[0]), rule)
            print(f"  {script}\n  {violation}", flush=True)
    failed_seeds = len(set().union(*failures.values()))
    print(f"{len(seeds)} seeds, {failed_seeds} failed; {events} events in {seconds:.0f} s; digest {digest:08x}")
    print_summary(f"{len(seeds):,} scripts with {events:,} events; {failed_seeds} failed")
    return min(1, failed_seeds)


def _run_scripts(scenario: type[Simulation], chosen: list[scripts.Script]) -> int:
    """Trace each script. An empty line ends each trace."""
    prepare(scenario)
    violations = []
    for script in chosen:
        print(script)
        violations += play(scenario, [script], print)[0].violations
        print()
    return min(1, len(violations))


def _run_all_scenarios() -> int:
    """Give each a new process, since the seams cannot be removed."""
    statuses = []
    for name in SCENARIOS:
        print(f"== {name}", flush=True)
        statuses.append(subprocess.call([sys.executable, *sys.orig_argv[1:], name]))
    return int(any(statuses))


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.engine_model",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("scenario", nargs="?", choices=SCENARIOS, help="what to test (default: each in turn)")
    parser.add_argument("--seeds", type=int, help="how many seeds (default: 200, or 1 with --seed)")
    parser.add_argument("--seed", type=int, help="the first seed (default: 0)")
    parser.add_argument("--jobs", type=int, default=1, help="how many processes")
    parser.add_argument("--no-shrink", action="store_true", help="only list the failures")
    parser.add_argument("--trace", action="store_true", help="print all that happens with the first seed")
    parser.add_argument("--script", action="append", help="trace this script instead; may be repeated")
    options = parser.parse_args()
    # Restart with a fixed hash seed, so that the iteration order of sets is reproducible.
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    if options.scenario is None:
        if options.script is not None or options.trace:
            parser.error(f"name the scenario to trace: {', '.join(SCENARIOS)}")
        return _run_all_scenarios()
    scenario = SCENARIOS[options.scenario]
    first = options.seed or 0
    if options.script is not None:
        names = vars(scripts) | vars(getmodule(scenario.generate))
        return _run_scripts(scenario, [eval(text, names) for text in options.script])
    if options.trace:
        return _run_scripts(scenario, [scenario.script_of(first)])
    count = options.seeds or (200 if options.seed is None else 1)
    return _run_seeds(scenario, range(first, first + count), options.jobs, shrinks=not options.no_shrink)


if __name__ == "__main__":
    status = main()
    sys.stdout.flush()
    # Skip the library's exit hooks, which would wait for event loops that no longer run.
    os._exit(status)
