"""Many runs: on all cores, summed up."""

from __future__ import annotations

import logging
import time
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace

from tests.campaigns.sim.cluster import Cluster

FAULTS = (
    "lost",
    "doubled",
    "replayed",
    "undelivered",
    "partition",
    "kill",
    "power loss",
    "pause",
    "slow disk",
    "disk error",
    "full disk",
    "flip",
    "rollback",
    "clone",
    "fenced",
    "clock rate",
    "clock jump",
    "backlog",
    "snapshot received",
    "move_leader",
    "replace",
    "grow",
    "shrink",
    "grow by two",
    "shrink by two",
    "crash after changes",
    "compact",
    "watcher held",
    "bookmark",
    "rights",
    "full store",
    "pressure",
    "checkpoint",
)
"""What has to strike somewhere in a few dozen runs."""


@dataclass(frozen=True, slots=True)
class Run:
    """What one seed did.

    Attributes:
        seed: the seed.
        trace: checksum of all that happened.
        simulated_seconds: by the virtual clock.
        cpu_seconds: by this machine's.
        counts: how often what happened.
        violation: what was found, None if nothing.
    """

    seed: int
    trace: int
    simulated_seconds: float
    cpu_seconds: float
    counts: dict[str, int] = field(default_factory=dict)
    violation: Exception | None = None


def command(seed: int) -> str:
    """Return how to repeat a run with all that happens in it."""
    return f"python -m tests.campaigns.sim --seed {seed} --trace"


def run_seed(seed: int) -> Run:
    """Do one run."""
    started = time.process_time()
    cluster = Cluster(seed)
    violation: Exception | None = None
    try:
        cluster.run()
    except Exception as error:
        error.add_note(f"repeat it: {command(seed)}")
        violation = error
    world = cluster.world
    return Run(seed, world.trace, world.now, time.process_time() - started, world.counts, violation)


def _run_elsewhere(seed: int) -> Run:
    """Do one run whose outcome goes to another process: not every error can."""
    logging.disable(logging.CRITICAL)
    run = run_seed(seed)
    if run.violation is None:
        return run
    return replace(run, violation=AssertionError("".join(traceback.format_exception(run.violation, limit=-3))))


def run_many(seeds: Iterable[int], processes: int) -> Iterator[Run]:
    """Do many runs, in as many processes; answers each when it is done."""
    with ProcessPoolExecutor(processes) as pool:
        yield from pool.map(_run_elsewhere, seeds, chunksize=1)


def summary(runs: list[Run]) -> str:
    """Tell what many runs came to."""
    counts = sum((Counter(run.counts) for run in runs), Counter[str]())
    simulated = sum(run.simulated_seconds for run in runs)
    cpu = sum(run.cpu_seconds for run in runs) or 1.0
    bad = [run for run in runs if run.violation is not None]
    lines = [
        f"{len(runs)} seeds, {simulated:.0f} simulated seconds, {simulated / cpu:.0f} in each second of CPU time",
        "faults: " + ", ".join(f"{counts[fault]} {fault}" for fault in FAULTS),
        f"work: {counts['answer']} calls answered, {counts['unknown']} of unknown outcome, {counts['events']} watch "
        f"responses, {counts['lease']} leases, {counts['leader']} elections won, {counts['start']} starts",
        f"violations: {len(bad)}",
    ]
    lines += [f"  {command(run.seed)}" for run in bad]
    return "\n".join(lines)
