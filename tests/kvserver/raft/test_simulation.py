"""Raft's invariants under seeded storms, and proof that breaking the algorithm is noticed.

The variable ``RAFT_SEEDS=first:count`` selects other seeds, as in ``RAFT_SEEDS=10000:5000``.
A failure names its seed: ``Simulation(seed).run(STEPS)`` repeats it exactly.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvserver.raft import InvariantError
from tests.kvserver.raft.invariants import InvariantBrokenError
from tests.kvserver.raft.mutants import MUTANTS
from tests.kvserver.raft.simulation import Simulation

STEPS = 3000
FIRST, COUNT = (int(part) for part in os.environ.get("RAFT_SEEDS", "0:112").split(":"))
GROUPS = 4

SEEDS_PER_MUTANT = 130
NOT_BY_STORM = {
    "commits entries of earlier terms by counting",
    "confirms reads by answers to an earlier round",
    "restarts with only its stored commit index",
    "campaigns before it has applied its membership changes",
    "commits entries that an append has not verified",
    "keeps unsent acknowledgements in a new term",
}
"""Random faults expose these too rarely. ``test_paper`` or ``tests.campaigns.raft_explorer`` finds each of them."""


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("group", range(GROUPS))
def test_raft_invariants_hold_under_random_faults_and_the_cluster_recovers(group: int) -> None:
    counts: dict[str, int] = {}
    for seed in range(FIRST + group, FIRST + COUNT, GROUPS):
        simulation = Simulation(seed)
        simulation.run(STEPS)
        simulation.heal()
        for kind, count in simulation.counts.items():
            counts[kind] = counts.get(kind, 0) + count
    runs = len(range(FIRST + group, FIRST + COUNT, GROUPS))
    # Check that each kind of event really happened, because a simulation without them would prove nothing.
    for kind, per_run in (
        ("leader", 2),
        ("deliver", 200),
        ("lost", 20),
        ("persisted", 50),
        ("propose", 10),
        ("read state", 5),
        ("conf", 0.1),
        ("compact", 0.5),
        ("crash", 1),
        ("partition", 1),
    ):
        assert counts.get(kind, 0) >= per_run * runs, (kind, counts)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in MUTANTS if name not in NOT_BY_STORM])
@pytest.mark.release
def test_raft_simulation_detects_every_planted_bug(name: str) -> None:
    for seed in range(SEEDS_PER_MUTANT):
        simulation = Simulation(seed, make_node=MUTANTS[name])
        try:
            simulation.run(STEPS)
        except (InvariantBrokenError, InvariantError):
            return
    pytest.fail(f"{name}: not found in {SEEDS_PER_MUTANT} seeds")


def test_raft_simulation_is_independent_of_the_python_hash_seed() -> None:
    program = (
        "from tests.kvserver.raft.simulation import Simulation\n"
        "for seed in (3, 8):\n"
        "    simulation = Simulation(seed); simulation.run(2000); print(simulation.trace, simulation.counts)\n"
    )
    root = Path(__file__).parents[3]
    outputs = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(root)}
        outputs.add(subprocess.check_output([sys.executable, "-c", program], env=environment, cwd=root))
    assert len(outputs) == 1
