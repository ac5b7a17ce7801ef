"""One run: a growing log, and two replicas whose pace changes from phase to phase."""

from __future__ import annotations

from collections import Counter

from tests.campaigns.replicas.history import History
from tests.campaigns.replicas.replica import Replica
from tests.campaigns.replicas.workload import Dice, Workload

PHASES = 10
ENTRIES_PER_PHASE = 25
STEPS_PER_ENTRY = 12
PACES = (0, 0.1, 0.3, 0.7)


def run(seed: int, counts: Counter[str]) -> None:
    """Run one seed, and add what was checked to ``counts``. Any exception is a violation."""
    dice = Dice(seed)
    history = History()
    workload = Workload(dice, history.machine)
    for data in workload.first_entries():
        history.append(data)
    first = Replica(history, workload, dice, counts)
    second = Replica(history, workload, dice, counts)
    for _ in range(PHASES):
        first_pace, second_pace = dice.choices(PACES, k=2)
        for _ in range(ENTRIES_PER_PHASE):
            history.append(workload.entry())
            for _ in range(STEPS_PER_ENTRY):
                first.step(first_pace, second)
                second.step(second_pace, first)
    first.finish()
    second.finish()
