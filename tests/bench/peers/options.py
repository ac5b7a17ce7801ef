"""The command-line options that the comparisons with peers share."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from tests.bench import report


def parse_options(
    parser: argparse.ArgumentParser, arguments: Sequence[str] | None, *, rounds: int, json: str, merges: bool = False
) -> argparse.Namespace:
    """Add the shared options with these defaults, and parse and check the command line.

    ``merges`` says that the benchmark records its ``scope``, so that it can write some of its rows.
    """
    parser.add_argument("--rounds", type=int, default=rounds, help="runs of each entrant; the tables show the median")
    parser.add_argument("--only", nargs="+", metavar="WORDS", help="runs whose name has one of these")
    parser.add_argument("--dir", type=Path, default="/var/tmp", help="the data directory; a disk, not a tmpfs")
    parser.add_argument("--json", type=Path, default=json, metavar="PATH", help="where all runs go")
    parser.add_argument("--write", action="store_true", help="write the tables into the documentation")
    options = parser.parse_args(arguments)
    if options.only and options.write and not merges:
        parser.error("--write needs every row: omit --only")
    if not options.dir.is_dir() or report.file_system(options.dir) == "tmpfs":
        parser.error(f"--dir={options.dir}: choose a directory on a disk; on a tmpfs a sync costs nothing")
    return options
