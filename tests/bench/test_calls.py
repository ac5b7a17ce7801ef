"""The work for one change of a setting, and for a free lock, stays within its limits."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from recipes.testing import EmbeddedNode

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def has_pinned_dependencies() -> bool:
    pins = (ROOT / ".ci" / "constraints.txt").read_text().split()
    return all(f"{name}=={version(name)}" in pins for name in ("pydantic", "protobuf"))


@pytest.mark.skipif(not has_pinned_dependencies(), reason="the counts include the calls within dependencies")
@pytest.mark.skipif(sys.platform != "linux", reason="the event loops of other systems make other calls")
def test_readers_updates_and_locks_stay_within_their_counts() -> None:
    # The benchmark runs in a new process, because log handlers, tracing and other tests' threads would add calls.
    adds_calls = ("PYTHONASYNCIODEBUG", "PYTHONDEVMODE", "COVERAGE_", "COV_CORE_")
    with EmbeddedNode() as node:
        result = subprocess.run(
            [sys.executable, "-m", "tests.bench.calls", "--endpoint", node.endpoint],
            cwd=ROOT,
            env={name: value for name, value in os.environ.items() if not name.startswith(adds_calls)},
            capture_output=True,
            text=True,
            check=False,
        )
    assert result.returncode == 0, result.stdout + result.stderr
