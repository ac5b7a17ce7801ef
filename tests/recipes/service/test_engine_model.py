"""A short run of the model test. The campaign replaces clocks and threads permanently, so it needs its own process."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.campaigns.engine_model.__main__ import SCENARIOS
from tests.campaigns.engine_model.config import Abort, Set, Stage
from tests.campaigns.engine_model.config import Release as ConfigRelease
from tests.campaigns.engine_model.examples import EXAMPLES
from tests.campaigns.engine_model.permissions import Revoke
from tests.campaigns.engine_model.pubsub.script import POISON, Burst, Downtime, Limits, Publish, Release
from tests.campaigns.engine_model.pubsub.simulation import PARKED_LOG
from tests.campaigns.engine_model.script import (
    ClockStep,
    DelayWatches,
    Deploy,
    Drain,
    Kill,
    LateWrite,
    Outage,
    Script,
    shrink,
)
from tests.campaigns.engine_model.tasks.script import Lane, Send, TaskScript, generate
from tests.support.suites import in_release

ROOT = Path(__file__).parents[3]

FIRST_SEEDS = range(2)

needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="each run is in a forked child")


def run_model(*arguments: str) -> str:
    """Return the output of a run that must break no rule."""
    command = [sys.executable, "-m", "tests.campaigns.engine_model", *arguments]
    environment = os.environ | {"PYTHONHASHSEED": "0"}
    run = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    failures = [part for part in run.stdout.split("\n\n") if "VIOLATION" in part]
    assert run.returncode == 0, "\n\n".join([*(failures or [run.stdout]), run.stderr])
    return run.stdout


def run_scripts(scenario: str, scripts: Iterable[Script]) -> list[str]:
    """Return the trace of each script. They share a process, whose start costs as much as several scripts."""
    arguments = [f"--script={script}" for script in scripts]
    traces = run_model(scenario, *arguments).strip().split("\n\n")
    assert len(traces) == len(arguments)
    return traces


@needs_fork
@pytest.mark.processes
def test_model_runs_a_script_on_the_current_library() -> None:
    """The model replaces parts of the library, so the main suite must notice when those parts change."""
    script = TaskScript(1, (Lane("b"),), (Send(0, "b"),))
    [trace] = run_scripts("tasks", [script])
    assert sum(line.endswith("returns") for line in trace.splitlines()) == 1


@pytest.mark.slow
@needs_fork
@pytest.mark.processes
@pytest.mark.parametrize("scenario", EXAMPLES)
def test_examples_and_first_seeds_break_no_rule(scenario: str) -> None:
    run_scripts(scenario, [*EXAMPLES[scenario].values(), *map(SCENARIOS[scenario].script_of, FIRST_SEEDS)])


@needs_fork
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("count", [4, in_release(23)])
def test_further_seeds_break_no_rule(scenario: str, count: int) -> None:
    first = FIRST_SEEDS.stop if scenario in EXAMPLES else 0
    output = run_model(scenario, f"--seed={first}", f"--seeds={count}", "--no-shrink")
    assert output.startswith(f"{count} seeds, 0 failed")


@needs_fork
@pytest.mark.slow
@pytest.mark.processes
def test_jobs_that_a_drain_has_abandoned_are_not_isolated_as_if_they_had_crashed() -> None:
    lane = Lane("b", concurrency=2, max_tries=2)
    script = TaskScript(144, (lane,), (Send(0, "b", count=2, seconds=12), Drain(1.5)), blocking=True)
    events = [line.split() for line in run_scripts("tasks", [script])[0].splitlines() if "attempt 2 " in line]
    assert [event[-1] for event in events] == ["begins", "begins", "returns", "returns"]


@needs_fork
@pytest.mark.slow
@pytest.mark.processes
def test_cron_time_that_a_wrong_clock_made_due_is_not_run_after_its_correction() -> None:
    steps = (ClockStep(4, seconds=9), Outage(6.01, seconds=8))
    script = TaskScript(1116, (Lane("b", "cron", retry=True, seconds=2),), steps, workers=3)
    trace = run_scripts("tasks", [script])[0].splitlines()
    after_outage = [line for line in trace[1:] if 14.5 < float(line.split()[0]) < 16]
    assert sum(line.endswith("begins") for line in after_outage) == 1


TASK_REGRESSIONS = {
    "an abandoned function fails": TaskScript(
        0, (Lane("a", plain=True, timeout=1, max_tries=1),), (Send(0, "a", seconds=2, outcome="raise"),)
    ),
    **{
        f"a {kind} fails in an outage": TaskScript(
            0, (Lane("a", kind, plain=True),), (Send(2, "a", seconds=0.3, outcome="raise once"), Outage(2.2, seconds=4))
        )
        for kind in ("task", "subscription")
    },
    "a settlement fails in the background": generate(5946),
    "a drain cancels a settlement": generate(12096),
    "a debounced call replaces a hidden suspect": generate(11989),
    "a retried dead letter follows the due jobs": generate(12540),
}

PUBSUB_REGRESSIONS = {
    "a seek goes back across an expired message": Script(
        423,
        Release(limits=Limits(keep_seconds=4)),
        (Publish(0, is_foreign=True), Publish(2), Downtime(5, seconds=10, seek="oldest")),
    ),
    "an idle shard moves while another has prefetched trimmed messages": Script(
        441,
        Release(limits=Limits(keep_messages=3), retry_delay=1),
        (Kill(3.65, worker=1), Publish(3.65, count=6, keys=1, failures=2)),
        workers=2,
    ),
    "a thread outlives its timeout": Script(0, Release(timeout=2), (Publish(0, count=2, keys=1, hangs=5),)),
    "a batch outlives its timeout": Script(
        0, Release(max_tries=None, batch=3, timeout=2), (Publish(0, count=6, keys=1, is_batch=True, hangs=11),)
    ),
    "a message of a batch keeps killing its process": Script(
        0, Release(shards=1, batch=50), (Publish(0, count=16, is_batch=True, failing=5, crashes=POISON),)
    ),
    "bad messages are spread over all shards": Script(
        0, Release(shards=8, retry_delay=1, max_tries=1, batch=500), (Burst(0, "fails", 120, 200, is_spread=True),)
    ),
    "bad messages are among the suspects of a lost session": Script(
        599,
        Release(shards=8, concurrency=3, retry_delay=1, max_tries=1, batch=500),
        (Burst(0, "fails", 120, 200, is_spread=True), DelayWatches(0), Drain(0), LateWrite(0.049, worker=1)),
    ),
    "a canary adds a frequent kind": Script(
        0,
        Release(matches_kinds=True),
        (Deploy(0, Release(matches_kinds=True, adds_kind=True), first=1, every=25), Burst(3, "new kind", 300, 40)),
        workers=2,
    ),
    "a deploy adds a kind": Script(
        0,
        Release(matches_kinds=True),
        (Deploy(0, Release(matches_kinds=True, adds_kind=True), every=2), Publish(3, count=16, is_foreign=True)),
        workers=2,
    ),
}

CONFIG_REGRESSIONS = {
    "a rejected canary and a hung callback look like a rejection of the active version": Script(
        77,
        ConfigRelease(),
        (Set(0, "db.port", 7), Stage(1, 53), Set(3, "db.timeout", 500), Set(4, "db.timeout", 7), Abort(5)),
    ),
    "a reader misses a whole rollout in an outage": Script(
        303, ConfigRelease(), (Outage(1.0), Stage(1.01), Abort(1.56), Outage(1.66, resets=True))
    ),
    "a reader misses a whole rollout while it is denied": Script(
        857, ConfigRelease(), (Revoke(1.0), Stage(1.55), Abort(3.55))
    ),
}


@needs_fork
@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("scenario", "scripts", "event"),
    [
        pytest.param("tasks", TASK_REGRESSIONS, "begins", id="tasks"),
        pytest.param("pubsub", PUBSUB_REGRESSIONS, "begins", id="pubsub"),
        pytest.param("config", CONFIG_REGRESSIONS, "operator Abort", id="config"),
    ],
)
def test_scripts_that_once_failed_break_no_rule(scenario: str, scripts: dict[str, Script], event: str) -> None:
    for name, trace in zip(scripts, run_scripts(scenario, scripts.values()), strict=True):
        assert event in trace, name


@needs_fork
@pytest.mark.slow
@pytest.mark.processes
def test_script_gives_the_same_trace_in_every_process() -> None:
    """Eight shards wait for the crash isolation here, and their memory addresses must not decide which is first."""
    script = PUBSUB_REGRESSIONS["bad messages are among the suspects of a lost session"]
    [first] = run_scripts("pubsub", [script])
    [second] = run_scripts("pubsub", [script])
    assert first.splitlines() == second.splitlines()


@needs_fork
@pytest.mark.slow
@pytest.mark.processes
def test_most_scripts_of_pubsub_park_a_key() -> None:
    traces = run_scripts("pubsub", map(SCENARIOS["pubsub"].script_of, range(10, 14)))
    assert sum(PARKED_LOG in trace for trace in traces) >= 2


def test_shrinking_keeps_only_what_the_failure_needs() -> None:
    def fails(script: TaskScript) -> bool:
        has_poison = any(isinstance(step, Send) and step.outcome == "poison" for step in script.steps)
        return has_poison and any(isinstance(step, Kill) for step in script.steps)

    script = shrink(next(filter(fails, map(generate, range(1000)))), fails)
    (lane,) = script.lanes
    kill, send = sorted(script.steps, key=lambda step: type(step).__name__)
    assert script == TaskScript(script.seed, (Lane(lane.name, lane.kind),), script.steps)
    assert (kill, send) == (Kill(kill.at), Send(send.at, lane.name, outcome="poison"))
