"""Runs the tests of the main suite that execute the code that differs from a commit, and stops at the first failure."""

from __future__ import annotations

import argparse
import json
import sys
from collections import ChainMap
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.campaigns.mutation import line_index
from tests.campaigns.mutation.areas import ROOT, TEST_PATHS
from tests.campaigns.mutation.changes import merge_base
from tests.campaigns.mutation.workspace import Workspace, exclusive, run_pytest
from tests.tools.changed_tests.selection import Selection, select

WORKERS_MAX = 4
"""The maximum number of pytest workers, which is the same as in ``make test``."""


def print_selection(selection: Selection) -> None:
    """Print what will run, and which tests may be missed because the index is incomplete or stale."""
    for sentence in selection.unmapped:
        print(f"Not mapped: {sentence}")
    if selection.stale:
        print(
            f"The index is stale for {len(selection.stale)} test files, such as {selection.stale[0]}. Those without a "
            "record run in full, but tests in the others may be missed. To update it, add REFRESH=1."
        )
    print(
        f"The change reaches tests in {len(selection.tests)} files. Slow tests and the manual's do not run.", flush=True
    )


def run(root: Path, selection: Selection) -> int:
    """Run the chosen tests, and return pytest's exit code.

    The test files nearest to the change run first, in a pytest process of their own. Most failures are in those files,
    and would otherwise be reported only after all files have been imported.
    """
    with TemporaryDirectory() as directory:
        chosen = Path(directory, "chosen.json")
        chosen.write_text(json.dumps(dict(ChainMap(*selection.tests.values()))))
        options = ["-x", "--suite=main", "-p", "tests.tools.changed_tests.plugin", f"--chosen={chosen}"]
        for distance in sorted(set(selection.distances.values())):
            files = [file for file in selection.tests if selection.distances[file] == distance]
            workers = min(len(files), WORKERS_MAX)
            parallel = [f"-n{workers}", "--dist=loadfile", "--no-loadscope-reorder"] if workers > 1 else []
            status = run_pytest(root, [*options, *parallel, *files])
            if status not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
                return status
    return 0


def main() -> int:
    """Return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.changed_tests", description=__doc__)
    parser.add_argument("--since", metavar="COMMIT", default="HEAD", help="compare with this (default: %(default)s)")
    parser.add_argument("--refresh", action="store_true", help="first record the test files whose records are stale")
    options = parser.parse_args()
    if sys.platform != "linux":
        parser.error("the index needs Linux; use make test-quick instead")
    base = merge_base(ROOT, options.since)
    files = line_index.files_below(ROOT, TEST_PATHS)
    if options.refresh or not line_index.STORED.exists():
        with exclusive():
            line_index.refresh(Workspace(0), files, WORKERS_MAX)
    selection = select(ROOT, base, files)
    print_selection(selection)
    return run(ROOT, selection)


if __name__ == "__main__":
    sys.exit(main())
