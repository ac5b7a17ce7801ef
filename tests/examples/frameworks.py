"""Runs the programs in ``examples/frameworks``."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples" / "frameworks"
SECONDS = 60


@contextmanager
def program(directory: Path, module: str, *arguments: str, env: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """A Python program that runs until the end of the body; what it prints is shown when the test fails."""
    process = subprocess.Popen([sys.executable, "-m", module, *arguments], cwd=directory, env=env)
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(SECONDS)
        finally:
            process.kill()
