"""The model test of the task engine.

python -m tests.campaigns.engine_model --seeds 1000 --jobs 2     many seeds; shrinks the first failure of each rule
python -m tests.campaigns.engine_model --seed 17 --trace         one seed, with all that happens in it
python -m tests.campaigns.engine_model --script 'Script(...)'    a script as it was printed, likewise
"""

from __future__ import annotations

import argparse
import os
import sys
import zlib
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from itertools import chain
from multiprocessing import get_context

from tests.campaigns.engine_model import script as scripts
from tests.campaigns.engine_model.campaign import play, prepare, shrunk
from tests.campaigns.engine_model.simulation import Result

SEEDS_SHOWN = 12

BATCH_SEEDS = 25
"""How many seeds share a child. It never frees their memory."""


def _play_seeds(seeds: range) -> list[Result]:
    return play([scripts.generate(seed) for seed in seeds])


def _results(seeds: range, jobs: int) -> Iterator[Result]:
    batches = [seeds[start : start + BATCH_SEEDS] for start in range(0, len(seeds), BATCH_SEEDS)]
    if jobs == 1:
        prepare()
        yield from chain.from_iterable(map(_play_seeds, batches))
        return
    with ProcessPoolExecutor(jobs, get_context("fork"), initializer=prepare) as pool:
        yield from chain.from_iterable(pool.map(_play_seeds, batches))
    prepare()


def _run_seeds(seeds: range, jobs: int, *, shrinks: bool) -> int:
    failures = defaultdict(list)
    attempts = 0
    seconds = 0.0
    digest = 0
    for count, result in enumerate(_results(seeds, jobs), 1):
        attempts += result.attempts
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
            script, violation = shrunk(scripts.generate(failed[0]), rule)
            print(f"  {script}\n  {violation}", flush=True)
    failed_seeds = len(set().union(*failures.values()))
    print(f"{len(seeds)} seeds, {failed_seeds} failed; {attempts} attempts in {seconds:.0f} s; digest {digest:08x}")
    return min(1, failed_seeds)


def _run_script(script: scripts.Script) -> int:
    prepare()
    print(script)
    return min(1, len(play([script], print)[0].violations))


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.engine_model",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--seeds", type=int, help="how many seeds (default: 200, or 1 with --seed)")
    parser.add_argument("--seed", type=int, help="the first seed (default: 0)")
    parser.add_argument("--jobs", type=int, default=1, help="how many processes")
    parser.add_argument("--no-shrink", action="store_true", help="only list the failures")
    parser.add_argument("--trace", action="store_true", help="print all that happens with the first seed")
    parser.add_argument("--script", help="trace this script instead")
    options = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":  # it decides the order of sets
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    first = options.seed or 0
    if options.script is not None:
        return _run_script(eval(options.script, vars(scripts)))
    if options.trace:
        return _run_script(scripts.generate(first))
    count = options.seeds or (200 if options.seed is None else 1)
    return _run_seeds(range(first, first + count), options.jobs, shrinks=not options.no_shrink)


if __name__ == "__main__":
    status = main()
    sys.stdout.flush()
    os._exit(status)  # the library's exit hooks would wait for loops that no longer run
