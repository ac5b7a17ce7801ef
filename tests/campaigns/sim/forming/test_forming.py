"""A short campaign with fixed seeds, and the proof that it can fail."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.campaigns.sim.forming.mutants import BUGS, Bug
from tests.campaigns.sim.forming.simulation import Simulation

pytestmark = pytest.mark.slow

EVENTS = {
    *("promise void", "wipe right after a step", "relist", "wrong URL", "message repeated", "cut", "snapshot"),
    *("replace by namesake", "replace by spare", "came back after its removal", "name refused", "grow", "shrink"),
    *("handover", "write acknowledged", "end: whole", "end: founding refused", "end: majority of disks lost"),
    *("copy disk", "rolled back", "fenced", "moved founder starts", "id renewed"),
}


def trace(seed: int) -> list[object]:
    lines: list[object] = []
    Simulation(seed, lambda *line: lines.append(line)).run()
    return lines


def test_cluster_bootstrap_simulation_keeps_its_invariants_and_covers_every_event_kind() -> None:
    counts: Counter[str] = Counter()
    for seed in range(300):
        simulation = Simulation(seed)
        try:
            simulation.run()
        except Exception as error:
            error.add_note(f"repeat it: python -m tests.campaigns.sim.forming --seed {seed}")
            raise
        counts += simulation.counts
    assert not EVENTS - counts.keys()


def test_cluster_bootstrap_simulation_is_deterministic_for_a_seed() -> None:
    assert trace(7) == trace(7) != trace(9)


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
@pytest.mark.release
def test_cluster_bootstrap_simulation_finds_each_injected_bug(bug: Bug) -> None:
    assert bug.hunt([bug.seed, *range(5000)]) is not None
