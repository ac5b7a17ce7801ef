"""With ten times the data, no operation's cost grows by more than its row in ``growth/`` allows."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.platforms import not_on_windows

pytestmark = [pytest.mark.slow, pytest.mark.processes, not_on_windows("does not run the model test's simulation")]


def test_every_operation_stays_within_its_limit_of_growth() -> None:
    # The benchmark runs in a new process, because its simulation replaces clocks and threads permanently.
    result = subprocess.run(
        [sys.executable, "-m", "tests.bench.growth"],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    missed = [line for line in result.stdout.splitlines() if "(missed)" in line]
    assert result.returncode == 0, "\n".join([*(missed or [result.stdout]), result.stderr])
