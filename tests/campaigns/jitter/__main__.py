"""Runs the recipes' tests with delayed watches, delayed connections and stalls. Exits with 1 if any test fails."""

from __future__ import annotations

import argparse
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree

from tests.campaigns.summary import print_summary
from tests.support.jitter import KINDS

ROOT = Path(__file__).resolve().parents[3]

PARTS = 10

JOBS = 6
"""More than the cores, because a run spends most of its time in the delays."""


@dataclass(frozen=True)
class Outcome:
    """The result of one run of pytest."""

    jitter_options: str
    passed: int
    has_failed: bool


def files_of(seed: int) -> list[str]:
    """Return the part of the recipes' test files that a seed runs."""
    files = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "tests/recipes").rglob("test_*.py"))
    return files[seed % PARTS :: PARTS]


def run_pytest(kind: str, seed: int, only: list[str]) -> Outcome:
    """Run the named tests, or else the seed's part of the main suite, and print pytest's output."""
    jitter_options = f"--jitter={kind} --jitter-seed={seed}"
    tests = only or ["--suite=main", *files_of(seed)]
    with TemporaryDirectory() as directory:
        report = Path(directory, "report.xml")
        command = [sys.executable, "-m", "pytest", "-q", "-rfE", f"--junitxml={report}", *jitter_options.split()]
        run = subprocess.run(
            [*command, *tests], cwd=ROOT, capture_output=True, text=True, errors="replace", check=False
        )
        cases = ElementTree.parse(report).iter("testcase") if report.exists() else ()
        passed = sum(not any(child.tag in ("failure", "error", "skipped") for child in case) for case in cases)
    print(f"== {jitter_options}\n{run.stdout}{run.stderr}", flush=True)
    return Outcome(jitter_options, passed, has_failed=run.returncode != 0)


def main(arguments: list[str]) -> int:
    """Return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.jitter", description=__doc__)
    parser.add_argument("only", nargs="*", help="folders, files or tests (default: a tenth of the recipes per seed)")
    parser.add_argument("--seeds", type=int, default=5, help="how many seeds to run (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: %(default)s)")
    parser.add_argument("--kind", action="append", choices=KINDS, help="only this kind of delay; may be repeated")
    parser.add_argument("--jobs", type=int, default=JOBS, help="parallel runs of pytest (default: %(default)s)")
    options = parser.parse_args(arguments)
    if min(options.seeds, options.jobs) < 1:
        parser.error("--seeds and --jobs must be at least 1")

    seeds = range(options.seed, options.seed + options.seeds)
    # Reverse the order, so that the runs with stalls, which take longest, start first.
    kinds = options.kind or reversed(KINDS)
    with ThreadPoolExecutor(options.jobs) as pool:
        runs = [pool.submit(run_pytest, kind, seed, options.only) for kind in kinds for seed in seeds]
        try:
            outcomes = [run.result() for run in runs]
        finally:
            pool.shutdown(cancel_futures=True)

    failed = [outcome for outcome in outcomes if outcome.has_failed]
    for outcome in failed:
        print(f"A run failed. To repeat one of its tests: pytest {outcome.jitter_options} TEST")
    passed = sum(outcome.passed for outcome in outcomes)
    print_summary(f"{passed:,} tests passed in {len(outcomes)} runs with {len(seeds)} seeds; {len(failed)} runs failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
