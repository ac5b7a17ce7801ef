"""A short run of the model test. The campaign replaces clocks and threads permanently, so it needs its own process."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.campaigns.engine_model.script import Kill, Lane, Script, Send, generate, shrink

ROOT = Path(__file__).parents[3]


@pytest.mark.processes
@pytest.mark.skipif(not hasattr(os, "fork"), reason="each run needs a fork")
def test_the_first_seeds_break_no_rule() -> None:
    command = [sys.executable, "-m", "tests.campaigns.engine_model", "--seeds=8", "--no-shrink"]
    environment = os.environ | {"PYTHONHASHSEED": "0"}
    run = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    assert run.stdout.startswith("8 seeds, 0 failed")


def test_shrinking_keeps_only_what_the_failure_needs() -> None:
    def fails(script: Script) -> bool:
        has_poison = any(isinstance(step, Send) and step.outcome == "poison" for step in script.steps)
        return has_poison and any(isinstance(step, Kill) for step in script.steps)

    script = shrink(next(filter(fails, map(generate, range(1000)))), fails)
    (lane,) = script.lanes
    kill, send = sorted(script.steps, key=lambda step: type(step).__name__)
    assert script == Script(script.seed, (Lane(lane.name, lane.kind),), script.steps)
    assert (kill, send) == (Kill(kill.at), Send(send.at, lane.name, outcome="poison"))
