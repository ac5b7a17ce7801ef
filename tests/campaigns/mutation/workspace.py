"""A copy of the checkout, in which pytest can run on a mutant while the checkout is being edited."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

from tests import CACHE
from tests.campaigns.mutation.areas import ROOT

HOME = CACHE / "mutation" / hashlib.sha256(bytes(ROOT)).hexdigest()[:8]
"""Holds this checkout's workspaces between runs, so that their compiled modules stay valid."""

_COPIED = ("kvserver", "recipes", "examples", "tests", "docs")


@contextmanager
def exclusive() -> Iterator[None]:
    """Keep a second campaign in this checkout from using the same workspaces."""
    HOME.mkdir(parents=True, exist_ok=True)
    with (HOME / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SystemExit("Another mutation campaign is running in this checkout. Wait for it to end.") from None
        yield


def write_atomically(path: Path, text: str) -> None:
    """Write a file that a later run reads, so that an interruption cannot leave half of it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.partial")
    partial.write_text(text)
    partial.replace(path)


def contents_hash(root: Path, *files: str | Path) -> str:
    """Return a hash of the contents of some files. A missing file counts as empty."""
    paths = (root / file for file in files)
    return hashlib.sha256(b"\0".join(path.read_bytes() for path in paths if path.exists())).hexdigest()


class Workspace:
    """The copy with a number. Each parallel job has its own."""

    def __init__(self, number: int) -> None:
        self.root = HOME / f"workspace-{number}"
        self.log = HOME / f"workspace-{number}.log"
        for name in _COPIED:
            if (self.root / name).exists():
                shutil.rmtree(self.root / name)
            shutil.copytree(ROOT / name, self.root / name, ignore=shutil.ignore_patterns("__pycache__", "_build"))
        shutil.copy2(ROOT / "pyproject.toml", self.root)

    @contextmanager
    def replaced(self, module: str, source: str) -> Iterator[None]:
        """Give a module another source for the duration of the block."""
        path = self.root / module
        original = path.rename(path.with_suffix(".original"))
        path.write_text(source, encoding="utf-8")
        try:
            yield
        finally:
            original.replace(path)

    def pytest(
        self,
        *arguments: str,
        timeout: float | None = None,
        log: Path | None = None,
        variables: Mapping[str, str] | None = None,
    ) -> int:
        """Call :func:`run_pytest` in this workspace, with a temporary directory of its own and a log file."""
        with TemporaryDirectory() as scratch, (log or self.log).open("wb") as output:
            # Make the directory writable for all users, because database servers run as another user.
            os.chmod(scratch, 0o1777)
            environment = os.environ | {"PYTHONPATH": str(self.root), "TMPDIR": scratch, "TESTS_ETCD": "3.5.1"}
            environment.update(variables or {})
            return run_pytest(self.root, arguments, timeout, environment, output)


def run_pytest(
    root: Path,
    arguments: Sequence[str],
    timeout: float | None = None,
    environment: Mapping[str, str] | None = None,
    output: IO[bytes] | None = None,
) -> int:
    """Run pytest, kill all that it has left running, and return its exit code.

    Raises:
        subprocess.TimeoutExpired: It had to be killed.
    """
    supervisor = [sys.executable, "-m", "tests.tools.release_check.supervisor"]
    command = [*supervisor, sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments]
    # Leaving this block closes the supervisor's standard input, which makes it kill all of its child processes.
    with subprocess.Popen(
        command, cwd=root, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output, process_group=0
    ) as process:
        return process.wait(timeout)
