"""The code of earlier releases, taken from the repository's history and kept in the user's cache directory."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
from functools import cache
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from google import protobuf

from tests import CACHE
from tests.support.archives import extract

ROOT = Path(__file__).resolve().parents[2]

FIRST = "7c9e6f3"
"""The commit of 0.1.0."""

SECOND = "0abf4b2"
"""The commit of 0.2.0."""

THIRD = "16f5236"
"""The commit of 0.3.0, which reports its version as 0.2.0."""

FOURTH = "5775b6d"
"""The commit of 0.4.0."""

FIFTH = "45238b2"
"""The commit of 0.5.0."""

SIXTH = "cbe93b8"
"""The commit of 0.6.0, which reports its version as 0.7.0.dev0."""

SEVENTH = "427f012"
"""The commit of 0.7.0."""

EIGHTH = "7b24841e"
"""The commit of 0.8.0."""

NINTH = "11aeecef"
"""The commit of 0.9.0."""

RELEASES = (FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH)

LATEST = EIGHTH
LATEST_VERSION = "0.8.0"
"""The last release before this checkout's version. The benchmarks compare with it, and many tests run beside it."""


@cache
def checkout(commit: str, *packages: str) -> Path:
    """Return a directory with packages of a commit; the test is skipped where the history is not at hand.

    Args:
        commit: The commit.
        packages: Which ones; the node and the library when none is named.
    """
    wanted = packages or ("kvserver", "recipes")
    if int(protobuf.__version__.partition(".")[0]) < 6:
        pytest.skip("earlier releases need protobuf 6")
    directory = CACHE / "-".join((commit, *wanted))
    if directory.exists():
        return directory
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    done = subprocess.run(["git", "archive", commit, *wanted], cwd=ROOT, capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"no commit {commit}: {done.stderr.decode().strip()}")
    CACHE.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=CACHE) as scratch, tarfile.open(fileobj=BytesIO(done.stdout)) as archive:
        whole = Path(scratch, "whole")
        extract(archive, whole)
        try:
            whole.rename(directory)
        except OSError:
            if not directory.exists():  # otherwise another test was quicker
                raise
    return directory


def server(commit: str) -> tuple[str, ...]:
    """Return the command that runs the node of a commit."""
    return ("env", f"PYTHONPATH={checkout(commit)}", sys.executable, "-P", "-m", "kvserver")
