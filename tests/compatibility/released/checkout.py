"""The code of earlier releases, taken from the repository's history and kept in the user's cache directory."""

from __future__ import annotations

import shlex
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

ROOT = Path(__file__).resolve().parents[3]

# The commit of each release.
V0_1 = "7c9e6f3"
V0_2 = "0abf4b2"
V0_3 = "16f5236"  # This commit reports its version as 0.2.0.
V0_4 = "5775b6d"
V0_5 = "45238b2"
V0_6 = "cbe93b8"  # This commit reports its version as 0.7.0.dev0.
V0_7 = "427f012"
V0_8 = "7b24841e"
V0_9 = "11aeecef"
V0_10 = "fe84fc3c"
V0_11 = "cc8e45f9"
V0_12 = "14dbf69d"
V0_13 = "a505ed26"
V0_14 = "cf1e6a2b"
V0_15 = "993405fb"
V0_16 = "7eb95b58"
V0_17 = "025ac52e"

RELEASES = (
    V0_1,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_8,
    V0_9,
    V0_10,
    V0_11,
    V0_12,
    V0_13,
    V0_14,
    V0_15,
    V0_16,
    V0_17,
)

LATEST = V0_17
LATEST_VERSION = "0.17.0"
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
            # If the directory exists, a concurrent test has extracted the same release first, which is not an error.
            if not directory.exists():
                raise
    return directory


def server(commit: str) -> tuple[str, ...]:
    """Return the command that runs the node of a commit."""
    return ("env", f"PYTHONPATH={checkout(commit)}", sys.executable, "-P", "-m", "kvserver")


KVCTL = (sys.executable, "-P", "-m", "recipes.ctl")
"""The command that runs the ``kvctl`` of the release on ``PYTHONPATH``. The installed script fits only recent ones."""

KVCTL_IN_SHELL = f'kvctl() {{ {shlex.join(KVCTL)} "$@"; }}\n'
"""The same, to put before a shell script."""
